"""The Twisted service that runs one node: its ports, stores, node and interfaces.

``MultiService`` starts its children without waiting, and stops them all at once. Here the order matters. Ports are
bound before any file is opened, so that a second start of the same node changes nothing. Leadership is transferred
before the stores close. So one coroutine starts everything, and another stops it.
"""

from __future__ import annotations

import gc
import os
import sys
import time
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

from twisted.application.service import Service
from twisted.internet.defer import Deferred, maybeDeferred
from twisted.internet.error import CannotListenError
from twisted.internet.interfaces import IListeningPort
from twisted.internet.task import deferLater
from twisted.logger import ILogObserver, Logger
from twisted.python.components import Componentized
from twisted.python.failure import Failure

from ..admission import Turns
from ..application import Application
from ..errors import AddressInUse, ConsensusError, MainFailed, StorageError, StorageFailed
from ..network import serve_raft
from ..node import ConsensusNode
from ..storage import RealFileSystem, ThreadExecutor
from ..storage.log.identity import read_identity
from ._advertised import loopback_warning
from ._assembly import build_node, client_root, initial_members, make_network, make_sites, make_stores
from ._backups import ScheduledBackups
from ._client_address import check_client_address
from ._clients import Clients
from ._config import NodeConfig
from ._descriptors import connection_limits, raise_descriptor_limit
from ._effective_config import effective_config
from ._exit import ProcessExit, explain, say
from ._gc import CollectorStats, collect_periodically, tune_collector
from ._listen import listen
from ._log import observer_for, shows_on_stderr
from .api._surroundings import Surroundings

__all__ = ["NodeService"]

_REFRESH_SECONDS = 10.0
"""How often the files of certificates are looked at."""
_TOKEN_SECONDS = 1.0
"""How often the files of tokens are checked for changes."""
_FAREWELL_SECONDS = 1.0
"""How long a node that has stopped still answers clients. Busy ones leave sooner, idle ones send nothing."""
_SWITCH_SECONDS = 0.0002
"""How long a thread waits for the interpreter until the running one has to pause. With Python's 5 ms, a write to the
log waits for milliseconds while the event loop is busy, and so does the loop for a thread that reads a snapshot."""

_log = Logger("zlayer_consensus.daemon")


class NodeService(Service):
    """Runs one node. The process ends when the node stops.

    :param config: the checked configuration.
    :param application: what the node replicates.
    :param reactor: the process's reactor, its clock already monotonic.
    :param process: receives the exit code.
    :param twistd: the options of ``twistd`` itself, or None if twistd does not run the service.
    """

    def __init__(
        self,
        config: NodeConfig,
        application: Application,
        reactor: Any,
        process: ProcessExit,
        twistd: Mapping[str, Any] | None = None,
    ) -> None:
        self.setName("zconsensus")
        self._config = config
        self._application = application
        self._reactor = reactor
        self._process = process
        self._twistd = twistd
        self._turns = Turns(reactor)
        self._sites: dict[str, Any] = {}
        self._binding: list[Deferred[None]] = []
        self._binding_error: AddressInUse | None = None
        self._ports: dict[str, IListeningPort] = {}
        self._node: ConsensusNode | None = None
        self._backups: ScheduledBackups | None = None
        self._starting: Deferred[None] | None = None
        self._looking: Deferred[None] | None = None
        self._stopping = False

    def setServiceParent(self, parent: Any) -> None:
        """Attach to the application, and install the log observer."""
        if isinstance(parent, Componentized):
            observer = observer_for(self._twistd, self._config.log, self._reactor)
            if observer is not None:
                parent.setComponent(ILogObserver, observer)
        super().setServiceParent(parent)

    def privilegedStartService(self) -> None:
        """Bind the ports, before the process drops its privileges."""
        super().privilegedStartService()
        shares = connection_limits(raise_descriptor_limit(self._reactor))
        self._sites = make_sites(self._config, self._reactor, shares, self._turns)
        for name, site in self._sites.items():
            tls = self._config.certificates.get(name)
            factory = site if tls is None else tls.listen(site, self._reactor)
            listening = listen(self._reactor, self._description(name), factory)
            self._binding.append(
                listening.addCallbacks(self._bound, self._not_bound, callbackArgs=(name,), errbackArgs=(name,))
            )
        if self._binding_error is not None and self._twistd is not None and not self._twistd.get("nodaemon"):
            # The parent of the daemonised process waits for this method, and ends with 1 only if it raises.
            self._conclude(self._binding_error)
            raise self._binding_error

    def startService(self) -> None:
        """Start the node. An error from here on ends the process with the error's exit code."""
        super().startService()
        self._starting = Deferred.fromCoroutine(self._start())
        _ = self._starting.addErrback(self._start_failed)

    def stopService(self) -> Deferred[None]:
        """Accept no new clients, transfer leadership, close the stores, then close the peers' port."""
        super().stopService()
        self._stopping = True
        return Deferred.fromCoroutine(self._stop())

    def _description(self, name: str) -> str:
        description: str = getattr(self._config, f"{name}_endpoint")
        return description

    def _bound(self, port: IListeningPort, name: str) -> None:
        self._ports[name] = port

    def _not_bound(self, failure: Failure, name: str) -> None:
        cause: Any = failure.value
        if isinstance(cause, CannotListenError):
            cause = cause.socketError
        reason = getattr(cause, "strerror", None) or str(cause)
        self._binding_error = self._binding_error or AddressInUse(f"listen.{name}", self._description(name), reason)

    async def _start(self) -> None:
        for bound in self._binding:
            await bound
        if self._binding_error is not None:
            raise self._binding_error
        config, cluster_id, ignored = effective_config(self._config)
        self._config = config
        if overrides := config.sources.overrides():
            _log.info("The environment sets {overrides}", overrides=overrides)
        for line in ignored:
            _log.info("{line}", line=line)
        if config.exposure:
            _log.warn("{line}", line=config.exposure)
        for warning in config.warnings:
            _log.info("{warning}", warning=warning)
        for name, port in self._ports.items():
            host = getattr(port.getHost(), "host", "")
            near = loopback_warning(self._description(name), host, getattr(config, f"{name}_address"))
            if near is not None:
                _log.warn("listen.{name}: {near}", name=name, near=near)
        try:
            # Readable for the owner only, since it holds the cluster's data.
            os.makedirs(config.data_dir, mode=0o700, exist_ok=True)
        except OSError as error:
            raise StorageFailed("making", config.data_dir, error.strerror or str(error)) from None
        stores = make_stores(config, self._application, self._reactor)
        network = make_network(config, self._reactor)
        node = self._node = build_node(config, self._application, stores, network, self._reactor, self._turns)
        _ = node.when_stopped().addBoth(self._node_stopped)
        for name, tls in config.certificates.items():
            tls.refresh()
            node.repeat(f"reloading [tls.{name}]", tls.refresh, _REFRESH_SECONDS)
        # Peers may call from now on. Until the node runs, it refuses their requests.
        serve_raft(self._sites["peer"], node, self._reactor, network.traffic)
        _log.info("node {id} is recovering its data from {path}", id=config.node_id, path=config.data_dir)
        collector_stats = CollectorStats()
        # Before the node starts, because the imports take 0.1 s, which would delay heartbeats.
        if config.backup is not None:
            executor = ThreadExecutor(self._reactor, "backups")
            self._backups = ScheduledBackups(
                config.backup, config.data_dir, node, node.machine, executor, self._reactor, time.time
            )
        around = Surroundings(
            collector_stats=collector_stats,
            site=self._sites["client"],
            certificates=config.certificates,
            syncs={"log": stores[0].syncs, "snapshots": stores[1].syncs},
            traffic=network.traffic,
            backups=self._backups,
            quota_bytes=config.storage.quota_bytes,
        )
        clients = config.clients or Clients()
        client = client_root(node, self._application, config, clients, self._reactor, around)
        tune_collector(collector_stats)
        sys.setswitchinterval(_SWITCH_SECONDS)
        collect_periodically(node.repeat)
        await node.start()
        gc.freeze()  # the recovered state lives as long as the node: full collections need not look at it
        if clients:
            clients.refresh()
            node.repeat("reloading tokens", clients.refresh, _TOKEN_SECONDS)
        client.serve_at(self._sites["client"])
        if self._backups is not None:
            self._backups.start()
        self._looking = check_client_address(config, node, self._reactor)
        _log.info(
            "node {id} has started; peers reach it at {peer}, clients at {client}",
            id=config.node_id,
            peer=config.peer_address,
            client=config.client_address,
        )
        joins = bool(config.join) or config.existing
        if not cluster_id:
            node.repeat("checking the data directory", partial(self._look_for_volume, node), _REFRESH_SECONDS)
        if cluster_id or not joins:
            # A node that belongs to a cluster creates none; it only takes the members' addresses from the list.
            await node.bootstrap(initial_members(config))
        if joins:
            await node.join(list(config.join))
        if self._application.main is not None:
            await node.wait.ready()
            await self._run_main(self._application.main, node)

    async def _run_main(self, main: Callable[[ConsensusNode], object], node: ConsensusNode) -> None:
        """Do the program's own work. It is cancelled together with the start, of which it is the end."""
        try:
            await maybeDeferred(main, node)
        except Exception as error:
            if self._stopping or node.metrics().stopped:
                return  # it failed because the node stops, and the node says why
            _log.failure("the application's main has failed")
            raise MainFailed(f"{type(error).__name__}: {error}") from error

    def _look_for_volume(self, node: ConsensusNode) -> None:
        """End a node without data if a volume was mounted over its directory since: the next start finds the data."""
        metrics, path = node.metrics(), self._config.data_dir
        if metrics.cluster_id:
            return
        try:
            identity = read_identity(RealFileSystem(), path)
            if identity is None or identity.incarnation != metrics.incarnation:
                raise StorageFailed("use", path, "a volume was mounted there after the start; start the node again")
        except StorageError:
            self._fail(Failure())

    def _start_failed(self, failure: Failure) -> None:
        if not self._stopping:
            self._fail(failure)

    def _node_stopped(self, result: object) -> None:
        if self._stopping:
            return
        if isinstance(result, BaseException):
            result = Failure(result)
        if isinstance(result, Failure):
            self._fail(result)
        else:
            self._leave()

    def _fail(self, failure: Failure) -> None:
        """End the process because of an error. The first error determines the exit code."""
        if self._process.code is None:
            self._conclude(failure.value or AssertionError("a failure without an error"), failure)
            self._leave()

    def _conclude(self, error: BaseException, failure: Failure | None = None) -> None:
        self._process.code, line = explain(error)
        if failure is not None and not isinstance(error, ConsensusError | OSError):
            # An unexpected error needs its traceback.
            _log.failure("unexpected error", failure=failure)
        _log.critical("{line} (exit code {code})", line=line, code=int(self._process.code))
        if not shows_on_stderr(self._twistd):
            say(line)

    def _leave(self) -> None:
        def stop() -> None:
            if not self._stopping:
                self._reactor.stop()

        # Immediately if the reactor is running, else as soon as it does.
        self._reactor.callWhenRunning(stop)

    async def _stop(self) -> None:
        # This refuses new connections only; requests in progress are still answered.
        await self._close("client")
        for under_way in (self._looking, self._starting):
            if under_way is not None:
                under_way.cancel()
        if self._backups is not None:
            await self._backups.stop()
        if self._node is not None:
            if self._process.code is None:  # else the reason for the exit stays the last line
                _log.info("node {id} is stopping", id=self._node.node_id)
            try:
                # Needs the peers' listener to transfer leadership.
                await self._node.shutdown()
            except Exception:
                self._fail_while_stopping(Failure())
        await self._see_clients_off()
        await self._close("peer")

    async def _see_clients_off(self) -> None:
        """Refuse what clients still send, until they have left.

        Their connections end with the next answer. If the process ended first, a client could not know whether its last
        request was executed.
        """
        site, end = self._sites.get("client"), self._reactor.seconds() + _FAREWELL_SECONDS
        while site is not None and site.connections and self._reactor.seconds() < end:
            await deferLater(self._reactor, _FAREWELL_SECONDS / 50)

    def _fail_while_stopping(self, failure: Failure) -> None:
        if self._process.code is None:
            self._conclude(failure.value or AssertionError("a failure without an error"), failure)

    async def _close(self, name: str) -> None:
        port = self._ports.pop(name, None)
        if port is None:
            return
        try:
            await maybeDeferred(port.stopListening)
        except Exception as error:
            # For example because its unix socket was removed. The node still stops in order.
            _log.warn("listen.{name} failed to close: {error}", name=name, error=error)
