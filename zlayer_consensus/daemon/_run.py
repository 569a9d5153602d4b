"""Runs a program's own node with one call, as ``twistd zconsensus`` does with a configuration file."""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any

import attrs

from ..application import Application
from ..config import ConsensusConfig

if TYPE_CHECKING:
    from ..node import InitialMember
    from ._config import NodeConfig

__all__ = ["run"]

_SOURCE = "zlayer_consensus.run"


def run(
    node_id: int,
    members: Sequence[InitialMember],
    directory: str | os.PathLike[str],
    application: Application,
    *,
    config: ConsensusConfig | None = None,
    join: Sequence[str] = (),
    listen: Mapping[str, Any] | None = None,
    tls: Mapping[str, Mapping[str, Any]] | None = None,
    clients: Mapping[str, Mapping[str, Any]] | None = None,
    log_level: str | None = "info",
    log_format: str = "text",
) -> None:
    """Run one node of a cluster, and the reactor, until the node stops.

    This is for a program that is a node and nothing else. The node logs to standard output, listens for peers and
    clients, and stores its log and snapshots in files. It creates the cluster together with the other members, or joins
    it. On Ctrl-C, SIGTERM or SIGHUP it transfers its leadership and stops; the process ends with the node. Clients find
    the application's resource under ``/app``, and status, metrics and administration as :doc:`/http-api` describes
    them. The reactor's clock becomes monotonic, so schedule nothing before this call.

    :param node_id: the id of this member.
    :param members: the initial members, each with its client address; the same list at each of them. With ``join``,
        this node's own entry is enough.
    :param directory: the data directory, which is created if it does not exist.
    :param application: the state machine to replicate, with its types and web resource.
    :param config: the settings of the node.
    :param join: peer addresses of running members, for a node that comes later.
    :param listen: Twisted endpoints for ``peer`` and ``client``, by default the member's addresses, and
        ``allowed_hosts`` and ``allow_anonymous``, as in a configuration file (:doc:`/configuration`).
    :param tls: certificates for ``peer`` and ``client``, as in the tables ``[tls.peer]`` and ``[tls.client]`` of a
        configuration file (:doc:`/security`). Only nodes that are all on one machine may do without.
    :param clients: the clients and their rights, as in the tables ``[clients.NAME]``. Without any, everybody may do
        anything; a listener that other machines can reach then needs ``allow_anonymous`` in ``listen``.
    :param log_level: the lowest level that is logged. None leaves logging to the program.
    :param log_format: ``text``, or ``json`` for one JSON object per line.
    :raises TypeError: if ``application`` is not an :class:`~zlayer_consensus.Application`.
    :raises SystemExit: if the node fails, after one line that says why. The exit codes are those of the daemon
        (:doc:`/running`). After an orderly stop, also by a signal, the call returns.
    """
    if not isinstance(application, Application):
        raise TypeError(f"wrap it in an Application(...): {application!r}")
    from twisted.internet import reactor
    from twisted.logger import globalLogBeginner

    from ..errors import ConfigError, ExitCode
    from ._clock import install_monotonic_clock
    from ._exit import ProcessExit, say, stop_on_signals
    from ._log import observer_for
    from ._node_service import NodeService

    log = {"format": log_format} | ({} if log_level is None else {"level": log_level})
    try:
        settings = _settings(node_id, members, directory, join, listen or {}, tls or {}, clients or {}, log)
    except ConfigError as error:
        say(str(error))
        raise SystemExit(int(ExitCode.CONFIGURATION)) from None
    settings = attrs.evolve(settings, consensus=config or settings.consensus)
    foreground = {"nodaemon": True}
    observer = None if log_level is None else observer_for(foreground, settings.log, reactor)
    if observer is not None:
        globalLogBeginner.beginLoggingTo([observer], redirectStandardIO=False)
    install_monotonic_clock(reactor)
    process = ProcessExit()
    service = NodeService(settings, application, reactor, process, None if observer is None else foreground)
    service.privilegedStartService()
    service.startService()
    stopping: Any = reactor  # which reactor it is depends on the platform
    stopping.addSystemEventTrigger("before", "shutdown", service.stopService)
    stop_on_signals(reactor)
    stopping.run()
    if process.code is not None:
        raise SystemExit(int(process.code))


def _settings(
    node_id: int,
    members: Sequence[InitialMember],
    directory: str | os.PathLike[str],
    join: Sequence[str],
    listen: Mapping[str, Any],
    tls: Mapping[str, Mapping[str, Any]],
    clients: Mapping[str, Mapping[str, Any]],
    log: Mapping[str, Any],
) -> NodeConfig:
    """Return the same configuration as a file with these settings, validated by the same rules."""
    from ..node import InitialMember
    from ._config import ConfigFileError, Sources, parse_config

    if type(node_id) is not int:
        raise ConfigFileError(_SOURCE, "node_id", node_id, "must be a number")
    for at, member in enumerate(members, 1):
        if not isinstance(member, InitialMember):
            raise ConfigFileError(_SOURCE, f"members[{at}]", member, "must be a zlayer_consensus.InitialMember")
    ids = [member.node_id for member in members]
    if node_id not in ids:
        raise ConfigFileError(_SOURCE, "members", ids, f"lacks this node itself (id {node_id})")
    own = members[ids.index(node_id)]
    addresses = {"peer": own.peer_address, "client": own.client_address}
    cluster: dict[str, Any] = {
        "members": [
            {"id": each.node_id, "name": each.name, "peer": each.peer_address, "client": each.client_address}
            for each in members
        ]
    }
    node = {"id": node_id, "data_dir": os.fspath(directory)}
    if join:
        cluster["join"] = list(join)
        node["name"] = own.name
    document = {
        "node": node,
        "listen": {name: _listener(own, name, address) for name, address in addresses.items()} | dict(listen),
        "tls": dict(tls),
        "clients": dict(clients),
        "cluster": cluster,
        "advertise": addresses,
        "log": log,
    }
    return parse_config(document, Sources(_SOURCE))


def _listener(own: InitialMember, name: str, address: str) -> str:
    """Return the endpoint that listens at exactly the advertised address."""
    from twisted.internet.endpoints import quoteStringArgument

    from .._addresses import address_rule
    from ._config import ConfigFileError

    rule = address_rule(address)
    if rule is not None:
        raise ConfigFileError(_SOURCE, f"{name}_address of member {own.node_id}", address, rule)
    host, _, port = address.rpartition(":")
    return f"tcp:{port}:interface={quoteStringArgument(host.strip('[]'))}"
