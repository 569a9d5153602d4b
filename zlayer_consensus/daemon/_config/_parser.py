"""Reads a TOML file and environment variables, and returns a validated :class:`NodeConfig`.

Every error is one line that names the file or variable, the key, the value and the rule. Loading creates no files.
"""

from __future__ import annotations

import os
import re
import tomllib
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from functools import partial
from importlib.util import find_spec
from inspect import signature
from typing import TYPE_CHECKING, Any, TypeVar
from urllib.parse import unquote_to_bytes

import attrs
from msgspec import UNSET
from msgspec.structs import replace

from ..._config.consensus import ConsensusConfig
from ..._encoding.checked import InvalidValue, convert, refuse_unknown
from ...errors import ConfigError, StorageError
from ...kv import Client, Right
from ...raft import default_name
from ...storage import Identity, RealFileSystem, read_identity
from ._advertised import is_for_this_machine, mismatch, remote_and_loopback
from ._clients import Clients
from ._model import ConfigFileError, NodeConfig, Sources
from ._tables import NOT_IN_RAFT, AdvertiseTable, ConfigFile, ConfiguredMember, ListenTable, PeerTlsTable, TlsFiles

if TYPE_CHECKING:
    from ...tls import ListenerTls, PeerTls

_Tls = TypeVar("_Tls", bound="ListenerTls")
_PATHOLOGICAL = {
    "a number of more than 1000 digits": re.compile(r"(?<![0-9_])[0-9][0-9_]{1000}"),
    "a key of more than 50 parts": re.compile(r"(?<![\w-])(?:[\w-]++[ \t]*\.[ \t]*){50}"),
}
"""Input that tomllib takes minutes to parse, or refuses without a line number."""
_MAX_DEPTH = 8
_VARIABLE = "ZCONSENSUS_"


def load_config(path: str, environment: Mapping[str, str] = os.environ, *, with_keys: bool = True) -> NodeConfig:
    """Read and check a configuration file, and the environment variables that take precedence over it.

    The variable of ``data_dir`` in the table ``[node]`` is ``ZCONSENSUS_NODE__DATA_DIR``. The two underscores keep the
    settings apart from other variables, such as those that Kubernetes sets for a service named ``zconsensus``.

    :param with_keys: False if the configuration is only used for calling nodes. Its listeners then cannot be used.
    :raises ConfigFileError: if the file cannot be read, or a setting has an error.
    """
    try:
        with open(path, "rb") as file:
            document = _toml(file.read().decode())
    except OSError as error:
        raise ConfigFileError(path, "", UNSET, f"cannot be read: {error.strerror or error}") from None
    except UnicodeDecodeError as error:
        raise ConfigFileError(path, "", UNSET, f"is not UTF-8 (byte {error.start})") from None
    except (ValueError, RecursionError) as error:
        # tomllib.TOMLDecodeError, or another ValueError from the conversion of a value.
        reason = "nested too deeply" if isinstance(error, RecursionError) else str(error)
        raise ConfigFileError(path, "", UNSET, f"is not valid TOML: {reason}") from None
    variables = _override(document, environment)
    sources = Sources(path, variables)
    _check_extent(sources, "", document, 0)
    return parse_config(document, sources, with_keys=with_keys)


def _toml(text: str) -> dict[str, Any]:
    """Decode TOML.

    :raises ValueError, RecursionError: if it is invalid.
    """
    for what, pattern in _PATHOLOGICAL.items():
        if found := pattern.search(text):
            raise ValueError(f"{what} (at line {text.count(chr(10), 0, found.start()) + 1})")
    return tomllib.loads(text)


def _override(document: dict[str, Any], environment: Mapping[str, str]) -> dict[str, str]:
    """Put the settings of the environment into the document; return the variable of each, by dotted key."""
    found = {}
    for variable, text in sorted(environment.items()):
        *tables, last = variable.removeprefix(_VARIABLE).split("__")
        if not variable.startswith(_VARIABLE) or not tables or not text:
            continue
        table, path = document, ""
        for part in tables:
            name = _key(table, part)
            table, path = table.setdefault(name, {}), f"{path}{name}."
            if not isinstance(table, dict):
                break  # the file has a value where a table belongs, which is refused later
        else:
            name = _key(table, last)
            table[name] = _value(text)
            found[path + name] = variable
    return found


def _key(table: Mapping[str, Any], part: str) -> str:
    """Return the key that a part of a variable means. A client's name may have characters that no variable can have."""
    return next((key for key in table if key.upper().replace("-", "_") == part), part.lower())


def _value(text: str) -> object:
    """Return the value of an environment variable: it is TOML, and text needs no quotes."""
    try:
        document = _toml(f"value = {text}")
    except (ValueError, RecursionError):
        return text
    return document["value"] if len(document) == 1 else text


def _check_extent(sources: Sources, key: str, value: object, depth: int) -> None:
    """Refuse numbers beyond 64 bits, as TOML demands, and deep nesting. Errors could not even show such values."""
    if depth > _MAX_DEPTH:
        raise sources.error(key, UNSET, "is nested too deeply")
    if isinstance(value, dict):
        for name, each in value.items():
            _check_extent(sources, f"{key}.{name}" if key else name, each, depth + 1)
    elif isinstance(value, list):
        for at, each in enumerate(value, 1):
            _check_extent(sources, f"{key}[{at}]", each, depth + 1)
    elif type(value) is int and not -(1 << 63) <= value < 1 << 63:
        raise sources.error(key, UNSET, "is not a 64-bit integer")


def parse_config(
    document: Mapping[str, Any], sources: Sources, *, with_keys: bool = True, clients_optional: bool = False
) -> NodeConfig:
    """Validate a decoded configuration.

    :param sources: where it comes from, for errors. ``data_dir`` is relative to the file's directory.
    :param with_keys: see :func:`load_config`.
    :param clients_optional: whether members may lack a client address, and this node a listener for clients.
    :raises ConfigFileError: if it has an error.
    """
    tables = {"node": {}, "listen": {}, **document}  # so that errors name the missing key, not its table
    if tables.get("backup") == {}:
        del tables["backup"]
    try:
        return _node_config(convert(tables, ConfigFile), sources, with_keys, clients_optional)
    except InvalidValue as error:
        raise sources.error(error.key, error.value, error.rule) from None


def _node_config(file: ConfigFile, sources: Sources, with_keys: bool, clients_optional: bool) -> NodeConfig:
    """Check the settings against each other and against the files that they name.

    :raises InvalidValue: if they do not fit.
    """
    node, listen = file.node, file.listen
    data_dir = sources.resolve(node.data_dir)
    if os.path.exists(data_dir) and not os.path.isdir(data_dir):
        raise InvalidValue("node.data_dir", node.data_dir, "exists and is not a directory")
    if not listen.client and not clients_optional:
        raise InvalidValue("listen.client", UNSET, 'is missing; it must be a Twisted endpoint, such as "tcp:8001"')
    if listen.peer == listen.client:
        raise InvalidValue("listen.client", listen.client, "must differ from listen.peer")

    peer_tls = _peer_tls(file, sources, with_keys)
    if node.transport == "quic":
        _check_quic(listen.peer, peer_tls is not None, with_keys)
    client_tls = _client_tls(file, sources, with_keys)
    clients = _clients(file, sources)
    _check_authentication(listen, clients is not None or bool(file.tls.client.authority))

    members = tuple(_members(file, clients_optional))
    owner = _owner(data_dir)
    who = (owner.node_id, owner.name) if owner else (node.id, node.name)
    own = next((each for each in members if each.name == who[1]), None)
    own = own or next((each for each in members if each.node_id == who[0] != 0), None)
    peer, client = _advertised(file.advertise, own, owner)
    join = file.cluster.join
    if file.cluster.existing and not join:
        join = tuple(each.peer_address for each in members if each is not own)
    config = NodeConfig(
        sources=sources,
        node_id=node.id or (own.node_id if own else 0),
        name=node.name,
        data_dir=data_dir,
        application=node.application,
        transport=node.transport,
        peer_endpoint=listen.peer,
        client_endpoint=listen.client,
        peer_address=peer,
        client_address=client,
        allow_anonymous=listen.allow_anonymous,
        allowed_hosts=listen.allowed_hosts,
        members=members,
        join=join,
        existing=file.cluster.existing,
        consensus=_consensus(file),
        storage=file.storage,
        backup=file.backup and replace(file.backup, directory=sources.resolve(file.backup.directory)),
        clients=clients,
        log=file.log,
        peer_tls=peer_tls,
        client_tls=client_tls,
    )
    warnings = tuple(map(str, _warnings(config, file.tls.client)))
    return attrs.evolve(config, first_start_errors=tuple(_first_start_errors(config, own)), warnings=warnings)


def _first_start_errors(config: NodeConfig, own: ConfiguredMember | None) -> Iterator[ConfigFileError]:
    """Yield the errors that matter only on a node's first start."""
    sources, node_id, name, members, join = config.sources, config.node_id, config.name, config.members, config.join
    if not node_id:
        yield sources.error("node.id", UNSET, "is missing; it must be a positive integer that no member has ever had")
    elif own is not None and own.node_id != node_id:
        yield sources.error("node.id", node_id, f"differs from the id of {own.name} in cluster.members ({own.node_id})")
    if not members and not join:
        rule = "is missing; name the initial members here, or running ones in cluster.join"
        yield sources.error("cluster.members", UNSET, rule)
    if join:
        if config.peer_address.lower() in {address.lower() for address in join}:
            rule = f"names this node itself ({config.peer_address}); it must name running members"
            yield sources.error("cluster.join", list(join), rule)
        yield from _duplicates(sources, [(f"cluster.join[{at}]", address) for at, address in enumerate(join, 1)])
        return
    addresses: list[tuple[str, str]] = []
    for at, member in enumerate(members):
        key, others = f"cluster.members[{at + 1}]", members[:at]
        if not member.node_id:
            yield sources.error(f"{key}.id", UNSET, "is missing; it must be a positive integer")
        elif any(member.node_id == other.node_id for other in others):
            yield sources.error(f"{key}.id", member.node_id, "is also the id of another member")
        elif any(member.name == other.name for other in others):
            yield sources.error(f"{key}.name", member.name, "is also the name of another member")
        addresses += [(f"{key}.peer", member.peer_address), (f"{key}.client", member.client_address)]
    yield from _duplicates(sources, addresses)
    if members and own is None:
        mine = f"{name} (id {node_id})" if name else f"id {node_id}"
        yield sources.error("cluster.members", [each.name for each in members], f"lacks this node itself, {mine}")
    if name and own is not None and own.name != name:
        yield sources.error(
            "node.name", name, f"differs from the name of node {own.node_id} in cluster.members ({own.name})"
        )
    if own is not None:
        for key, mine, listed in (
            ("advertise.peer", config.peer_address, own.peer_address),
            ("advertise.client", config.client_address, own.client_address),
        ):
            if mine != listed:
                yield sources.error(key, mine, f"differs from this node's entry in cluster.members ({listed})")


def _duplicates(sources: Sources, addresses: list[tuple[str, str]]) -> Iterator[ConfigFileError]:
    seen: dict[str, str] = {}
    for key, address in addresses:
        if address and address.lower() in seen:
            yield sources.error(key, address, f"is also the address of {seen[address.lower()]}")
        seen[address.lower()] = key


def _owner(data_dir: str) -> Identity | None:
    """Return the identity in a data directory that belongs to a cluster; it takes precedence over the file."""
    with suppress(StorageError):  # the start reports it
        identity = read_identity(RealFileSystem(), data_dir)
        return identity if identity and identity.cluster_id else None
    return None


def _check_quic(endpoint: str, has_tls: bool, runs_node: bool) -> None:
    refusal = partial(InvalidValue, "node.transport", "quic")
    if not has_tls:
        raise refusal("needs certificates in [tls.peer], because there is no QUIC without TLS")
    if not endpoint.startswith(("tcp:", "tcp6:")):
        raise refusal("needs a tcp or tcp6 endpoint in listen.peer, whose port it also uses for UDP")
    if runs_node and find_spec("aioquic") is None:
        raise refusal("needs aioquic: install this package with its extra quic")


def _peer_tls(file: ConfigFile, sources: Sources, with_key: bool) -> PeerTls | None:
    """Return the members' TLS. Without it, the listener must not be reachable from other machines by accident."""
    table = file.tls.peer
    if table != PeerTlsTable(insecure=table.insecure):
        if table.insecure:
            raise InvalidValue("tls.peer.insecure", True, "contradicts the other keys of this table; remove it or them")
        from ...tls import PeerTls

        return _tls(partial(PeerTls, with_key=with_key), "peer", table, ("certificate", "key", "authority"), sources)
    if not table.insecure and not is_for_this_machine(file.listen.peer):
        rule = (
            "would let everybody who reaches it control the cluster: name certificates in [tls.peer], which "
            "zconsensus certs makes, or say insecure = true there if only members can reach it"
        )
        raise InvalidValue("listen.peer", file.listen.peer, rule)
    return None


def _client_tls(file: ConfigFile, sources: Sources, with_key: bool) -> ListenerTls | None:
    if file.tls.client == TlsFiles():
        return None
    if not file.listen.client:
        raise InvalidValue("tls.client", UNSET, "needs a listener for clients: give this member a client address")
    from ...tls import ListenerTls

    return _tls(partial(ListenerTls, with_key=with_key), "client", file.tls.client, ("certificate", "key"), sources)


def _tls(
    kind: Callable[..., _Tls], listener: str, files: TlsFiles, required: tuple[str, ...], sources: Sources
) -> _Tls:
    """Read certificate, key, authority and revocation list."""
    for key in required:
        if not getattr(files, key):
            rule = "is missing; it must be a file in PEM format, relative to this file"
            raise InvalidValue(f"tls.{listener}.{key}", UNSET, rule)
    paths = [path and sources.resolve(path) for path in (files.certificate, files.key, files.authority, files.crl)]
    try:
        return kind(*paths)
    except ConfigError as error:
        raise InvalidValue(f"tls.{listener}.{error.field}", getattr(files, error.field), error.rule) from None


def _clients(file: ConfigFile, sources: Sources) -> Clients | None:
    """Return the clients, with the tokens from their files."""
    clients = Clients()
    for name, table in file.clients.items():
        key = f"clients.{name}"
        if not table.token and not table.certificate:
            rule = "is missing; it must be a file with the client's token, unless it has a certificate"
            raise InvalidValue(f"{key}.token", UNSET, rule)
        if table.certificate and not file.tls.client.authority:
            rule = "needs an authority in [tls.client] that has issued it"
            raise InvalidValue(f"{key}.certificate", table.certificate, rule)
        rights = {
            Right.READ: tuple(map(unquote_to_bytes, table.read)),
            Right.WRITE: tuple(map(unquote_to_bytes, table.write)),
            Right.ADMINISTER: (b"",) if table.administer else (),
        }
        path = table.token and sources.resolve(table.token)
        try:
            clients.add(Client(name, rights), path, table.certificate)
        except ConfigError as error:
            rule = error.rule
            if error.field == "token" and not os.path.exists(path):
                rule = f"must name a file with the token; the file that it names {rule}"
            raise InvalidValue(f"{key}.{error.field}", getattr(table, error.field), rule) from None
    return clients or None


def _check_authentication(listen: ListenTable, authenticates: bool) -> None:
    """Refuse a client listener that would be open to other machines by accident.

    :param authenticates: whether clients need a token or a certificate.
    """
    if listen.allow_anonymous and authenticates:
        rule = "contradicts the tables [clients.NAME] or the authority in [tls.client]; remove it or them"
        raise InvalidValue("listen.allow_anonymous", True, rule)
    if not (listen.allow_anonymous or authenticates or not listen.client or is_for_this_machine(listen.client)):
        rule = (
            "would let everybody who reaches it read, write and administer: name the clients in [clients.NAME], or "
            "set allow_anonymous = true in [listen] if only trusted clients can reach it"
        )
        raise InvalidValue("listen.client", listen.client, rule)


def _members(file: ConfigFile, clients_optional: bool) -> Iterator[ConfiguredMember]:
    """Yield the members, each with a name."""
    for at, member in enumerate(file.cluster.members, 1):
        if not member.client_address and not clients_optional:
            raise InvalidValue(f"cluster.members[{at}].client", UNSET, 'is missing; it must be "host:port"')
        if not member.name and not member.node_id:
            raise InvalidValue(f"cluster.members[{at}].name", UNSET, "is missing; it must be there if there is no id")
        yield replace(member, name=member.name or default_name(member.node_id))


def _advertised(advertise: AdvertiseTable, own: ConfiguredMember | None, owner: Identity | None) -> tuple[str, str]:
    """Return this node's addresses for peers and for clients. By default, they are those in the list of members."""
    peer = advertise.peer or (own.peer_address if own else "")
    client = advertise.client or (own.client_address if own else "")
    if own is None and not (peer and client):
        who = f", which is node {owner.node_id} according to its data directory" if owner else ""
        rule = f'is missing; it must be the "host:port" at which others reach this node{who}'
        raise InvalidValue("advertise.client" if peer else "advertise.peer", UNSET, rule)
    if peer.lower() == client.lower():
        raise InvalidValue("advertise.client", client, "must differ from the peer address")
    return peer, client


def _warnings(config: NodeConfig, client_files: TlsFiles) -> Iterator[ConfigFileError]:
    """Yield the settings that work in unusual setups only.

    :raises InvalidValue: if an advertised address cannot lead to its listener.
    """
    warning = config.sources.error
    for key, endpoint, address in (
        ("listen.peer", config.peer_endpoint, config.peer_address),
        ("listen.client", config.client_endpoint, config.client_address),
    ):
        if endpoint and (found := mismatch(endpoint, address)):
            if found.certain:
                raise InvalidValue(key, endpoint, found.reason)
            rule = f"{found.reason}; this works only if a proxy or port mapping forwards from there"
            yield warning(key, endpoint, rule)
    peers = [config.peer_address, *(each.peer_address for each in config.members), *config.join]
    if mixed := remote_and_loopback(peers):
        far, near = mixed
        rule = f"one node is at {near}, which only its own machine can reach, and another at {far}"
        yield warning("advertise.peer", config.peer_address, rule)
    for revoked in config.clients.without_tokens() if config.clients else ():
        yield warning(f"clients.{revoked}.token", UNSET, "the file is empty; no token is valid")
    host = config.client_address.rpartition(":")[0].strip("[]")
    if config.client_tls is not None and host and not config.client_tls.names(host):
        rule = f"does not name {host}, the host in this node's address for clients; they would refuse it"
        yield warning("tls.client.certificate", client_files.certificate, rule)


def _consensus(file: ConfigFile) -> ConsensusConfig:
    for key, table in NOT_IN_RAFT.items():
        if key in file.raft:
            raise InvalidValue(f"raft.{key}", file.raft[key], f"unknown key; it belongs in [{table}]")
    keys = [key for key in signature(ConsensusConfig).parameters if key not in NOT_IN_RAFT]
    refuse_unknown(file.raft, keys, "raft")
    try:
        return ConsensusConfig(cluster_name=file.node.cluster_name, quota_bytes=file.storage.quota_bytes, **file.raft)
    except ConfigError as error:
        raise InvalidValue(f"raft.{error.field}", error.value, error.rule) from None
