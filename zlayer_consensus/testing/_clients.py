"""The clients of a ``Cluster``: real ones, whose driver has connections in memory and the cluster's time."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from threading import RLock
from typing import Any, Final

from twisted.internet.defer import Deferred, fail, succeed
from twisted.internet.error import ConnectionRefusedError
from twisted.internet.interfaces import IProtocol, IReactorTime, IStreamClientEndpoint
from twisted.internet.task import deferLater
from twisted.python.failure import Failure
from twisted.web.client import URI, Agent, HTTPConnectionPool
from twisted.web.iweb import IAgentEndpointFactory
from zope.interface import implementer

from .. import aio, blocking
from .._adapters.leases import Background
from .._calls.synchronization import Event, wait
from .._encoding.raft_types import Request, Response
from .._http import LimitedSite
from ..client import ApplicationClient, AsyncioLoop, ClusterCalls, Exchange, TreqDriver
from ..client import Response as HttpResponse
from ..errors import ClientClosed
from ..node import Application, ConsensusNode
from ..raft import ConsensusConfig
from ._calls import WAIT_SECONDS
from ._client_process import ClientProcess
from ._connections import Medium
from ._sites import CLIENT, Endpoint, HttpSocket, client_site

_DELAY: Final = 0.001
"""The seconds that a packet takes between a client and a node."""
_RETRANSMISSION: Final = 0.2
"""The seconds after which a lost packet is first sent again."""
_STEP: Final = 0.01
"""The seconds of the cluster's time after which the other tasks of an event loop have a turn."""


class ClientNetwork:
    """Connects clients to the nodes that are running.

    :param find: returns the running node with a client address, and its application; or None.
    :param run: ``run(condition, seconds)`` lets time pass until the condition holds or the time is up.
    """

    def __init__(
        self,
        clock: IReactorTime,
        config: ConsensusConfig,
        find: Callable[[str], tuple[ConsensusNode, Application] | None],
        run: Callable[[Callable[[], bool], float], object],
    ) -> None:
        self.clock = clock
        self.run = run
        self.lock = RLock()
        """Held during a blocking call, because only one thread can move the clock."""
        self._config = config
        self._find = find
        self._sites: dict[ConsensusNode, tuple[LimitedSite, Medium]] = {}

    def agent(self, process: ClientProcess | None = None, pool: HTTPConnectionPool | None = None) -> Agent:
        """Return an agent that connects a client through this network."""
        process = process or ClientProcess(self.clock)
        agent: Agent = Agent.usingEndpointFactory(process, _Endpoints(partial(self._connect, process)), pool)
        return agent

    def background(self, client: Any) -> Background:
        """Return a client for Twisted that renews the leases of another client, on the cluster's clock."""

        def send(function: Callable[[], object]) -> None:
            with self.lock:
                function()

        application, addresses = client._called_application, client._known.settings.addresses
        process = client._test_process  # so that a partition of the client also stops the renewals
        calls = ApplicationClient(process, application, addresses, clock=process, agent=self.agent(process))
        driver = client._cluster.connection.caller.driver
        driver.closed.on_set(calls.close)
        return Background(calls, send, driver)

    def _connect(self, process: ClientProcess, address: str, factory: Any) -> Deferred[IProtocol]:
        if not process.reaches(address):
            waiting: Deferred[None] = deferLater(process, 1)  # TCP tries again
            return waiting.addCallback(lambda _: self._connect(process, address, factory))
        if (found := self._find(address)) is None:
            return fail(ConnectionRefusedError())
        site, medium = self.site(*found)
        medium = replace(medium, carries=lambda *_: process.reaches(address))
        client = HttpSocket(medium, "client", process.enter, is_server=False)
        server = HttpSocket(medium, address, lambda call: call(), is_server=True)
        client.peer = server
        server.peer = client
        server.switch_to(site.buildProtocol(CLIENT))
        factory.noisy = False
        client.switch_to(factory.buildProtocol(CLIENT))
        return succeed(client.protocol)

    def site(self, node: ConsensusNode, application: Application) -> tuple[LimitedSite, Medium]:
        """Return the site of a running node, and the medium of its connections."""
        if node not in self._sites:
            medium = Medium(
                self.clock,
                occupy=lambda *_: 0.0,
                delay=lambda _source, _target, waits: _DELAY + waits * _RETRANSMISSION,
                carries=lambda *_: True,
                travel=lambda _source, _target, call: self.clock.callLater(_DELAY, call),
                sent=lambda _: None,
            )
            self._sites[node] = client_site(node, application, self._config, self.clock), medium
            _ = node.when_stopped().addCallback(lambda _: self._disconnect(node))
        return self._sites[node]

    def _disconnect(self, node: ConsensusNode) -> None:
        _, medium = self._sites.pop(node)
        for each in list(medium.sockets):
            each.reset()


@implementer(IAgentEndpointFactory)
class _Endpoints:
    """Makes endpoints that call ``connect(address, factory)``."""

    def __init__(self, connect: Callable[[str, Any], Deferred[IProtocol]]) -> None:
        self._connect = connect

    def endpointForURI(self, uri: URI) -> IStreamClientEndpoint:
        return Endpoint(partial(self._connect, uri.netloc.decode()))


class _Waiter:
    """Lets the cluster's time pass while it waits."""

    def __init__(self, network: ClientNetwork, blocks: bool) -> None:
        self._network = network
        self._blocks = blocks
        self._is_woken = False

    async def wait(self, seconds: float) -> None:
        now = self._network.clock.seconds
        end = now() + seconds
        while not self._is_woken:
            started = now()
            if started >= end:
                break
            if not self._blocks:
                await asyncio.sleep(0)
            if now() == started:  # otherwise another task has moved the clock in this turn of the loop
                with self._network.lock:
                    self._network.run(lambda: self._is_woken, min(_STEP, max(end - started, _DELAY)))

    def wake(self) -> None:
        self._is_woken = True


class _Driver:
    """A :class:`~zlayer_consensus.client._drivers._driver.Driver` that sends with treq."""

    background = None

    def __init__(self, network: ClientNetwork, process: ClientProcess, blocks: bool) -> None:
        self.closed = Event[Any]()
        self._network = network
        self._blocks = blocks
        self._twisted = TreqDriver(process, process, None, network.agent(process))

    def seconds(self) -> float:
        return self._network.clock.seconds()

    def waiter(self) -> _Waiter:
        return _Waiter(self._network, self._blocks)

    def loop(self) -> AsyncioLoop | None:
        return None if self._blocks else AsyncioLoop(asyncio.get_running_loop())

    async def exchange(self, exchange: Exchange) -> HttpResponse:
        ended = Event[Any]()
        sending = Deferred.fromCoroutine(self._twisted.exchange(exchange)).addBoth(ended.set)
        try:
            await wait(self, math.inf, ended, self.closed)
            outcome: HttpResponse | Failure | None = ended.value
        finally:
            sending.cancel()
        if outcome is None:
            raise exchange.failure(str(ClientClosed()), sent=True)
        if isinstance(outcome, Failure):
            outcome.raiseException()
        return outcome

    def warn(self, text: str) -> None:
        self._twisted.warn(text)

    async def close(self) -> None:
        self.closed.set()


def _limited(name: str, options: dict[str, Any]) -> dict[str, Any]:
    """Return the options of a call, with a timeout if it would wait without any."""
    is_wait = name in ("wait_until", "_next_result", "wait_for_leader")
    return {**options, "timeout": WAIT_SECONDS} if is_wait and options["timeout"] is None else options


class BlockingClient(blocking.ApplicationClient[Request, Response]):
    """A blocking client on a :class:`ClientNetwork`. The other parameters are those of its base class."""

    def __init__(self, process: ClientProcess, network: ClientNetwork, *arguments: Any) -> None:
        self._network = network
        self._test_process = process
        super().__init__(*arguments)

    def _connect(self) -> ClusterCalls:
        driver = _Driver(self._network, self._test_process, blocks=True)
        return ClusterCalls.connect(driver, self._known, self._timeout, lambda: None)

    def _background(self) -> Background:
        return self._network.background(self)

    def _call(self, name: str, /, *args: Any, **kwargs: Any) -> Any:
        with self._network.lock:
            return super()._call(name, *args, **_limited(name, kwargs))

    def _administer(self, name: str, /, *args: Any, **kwargs: Any) -> Any:
        with self._network.lock:
            return super()._administer(name, *args, **_limited(name, kwargs))


class AsyncioClient(aio.ApplicationClient[Request, Response]):
    """Like :class:`BlockingClient`, for asyncio. Its waits get no timeout, because the test goes on beside them."""

    def __init__(self, process: ClientProcess, network: ClientNetwork, *arguments: Any) -> None:
        self._network = network
        self._test_process = process
        super().__init__(*arguments)

    def _connect(self) -> ClusterCalls:
        driver = _Driver(self._network, self._test_process, blocks=False)
        return ClusterCalls.connect(driver, self._known, self._timeout, lambda: None)

    def _background(self) -> Background:
        return self._network.background(self)
