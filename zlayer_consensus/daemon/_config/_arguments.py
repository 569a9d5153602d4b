"""A node's configuration from the arguments of a call, validated by the same rules as a file."""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from typing import Any, Final

import attrs
from msgspec import UNSET
from twisted.internet.endpoints import quoteStringArgument

from ..._config.file import ConfigFileError, Sources, setting_variables
from ..._util.addresses import address_rule, is_loopback
from ...node import InitialMember
from ...raft import ConsensusConfig
from ._model import NodeConfig
from ._parser import parse_config

_NO_PORT_0: Final = (
    "needs a fixed port, because the cluster records it. In a test, use zlayer_consensus.testing.Cluster, which needs "
    "no ports, or bind a socket to port 0, close it, and pass its port"
)


def config_from_arguments(
    node_id: int,
    members: Sequence[InitialMember],
    directory: str | os.PathLike[str],
    config: ConsensusConfig | None,
    join: Sequence[str],
    tables: Mapping[str, Mapping[str, Any] | None],
    *,
    embedded: bool,
    existing: bool | None = None,
    transport: object = "stream",
) -> NodeConfig:
    """Return the configuration for the arguments of ``node_service`` or ``run``.

    :param tables: tables of a configuration file, by name.
    :param embedded: whether the call is ``node_service``. Its members need no client addresses.
    :raises ConfigFileError: if an argument is wrong.
    """
    source = "zlayer_consensus.node_service" if embedded else "zlayer_consensus.run"
    if type(node_id) is not int:
        raise ConfigFileError(source, "node_id", node_id, "must be a number")
    if isinstance(members, Mapping):  # only `run` gets here with one: node_service converts a mapping first
        advice = "needs client addresses, too: pass a list of InitialMember(id, peer_address, client_address)"
        raise ConfigFileError(source, "members", UNSET, advice)
    for at, member in enumerate(members, 1):
        if not isinstance(member, InitialMember):
            raise ConfigFileError(source, f"members[{at}]", member, "must be a zlayer_consensus.InitialMember")
        for name, address in _addresses(member).items():
            if address.endswith(":0"):
                raise ConfigFileError(source, f"{name}_address of member {member.node_id}", address, _NO_PORT_0)

    ids = [member.node_id for member in members]
    if node_id not in ids:
        raise ConfigFileError(source, "members", ids, f"lacks this node itself (id {node_id})")
    own = members[ids.index(node_id)]
    if config is not None and not isinstance(config, ConsensusConfig):
        raise ConfigFileError(source, "config", config, "must be a zlayer_consensus.ConsensusConfig")

    document: dict[str, Any] = {name: dict(table or {}) for name, table in tables.items()}
    listen = document.setdefault("listen", {})
    addresses = _addresses(own)
    if not embedded or "client" in listen:
        addresses["client"] = own.client_address
    for name, address in addresses.items():
        rule = address_rule(address)
        if rule is not None:
            raise ConfigFileError(source, f"{name}_address of member {node_id}", address, rule)
        host, _, port = address.rpartition(":")
        listen.setdefault(name, f"tcp:{port}:interface={quoteStringArgument(host.strip('[]'))}")

    if callable(transport):
        tls = document.setdefault("tls", {})
        if "peer" in tls:
            raise ConfigFileError(source, "tls.peer", UNSET, "would have no effect on a transport of your own")
        # These values only satisfy the parser. The built-in transport is not created, so nothing is exposed.
        transport = "stream"
        tls["peer"] = {"insecure": True}

    document["advertise"] = addresses
    document["node"] = {"id": node_id, "data_dir": os.fspath(directory), "transport": transport}
    document["cluster"] = {"members": [{"id": each.node_id, "name": each.name} | _addresses(each) for each in members]}
    if existing is None:
        is_trial = all(map(is_loopback, addresses.values()))
        existing = not (is_trial or join) and any(each.client_address for each in members)
    document["cluster"]["existing"] = existing
    if join:
        document["cluster"]["join"] = list(join)
        document["node"]["name"] = own.name

    settings = parse_config(document, Sources(source), clients_optional=embedded)
    unread = tuple(setting_variables(os.environ))
    return attrs.evolve(settings, consensus=config or settings.consensus, unread_variables=unread)


def _addresses(member: InitialMember) -> dict[str, str]:
    addresses = {"peer": member.peer_address}
    if member.client_address:
        addresses["client"] = member.client_address
    return addresses
