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
from typing import TYPE_CHECKING, Any, TypeVar
from urllib.parse import unquote_to_bytes

import attrs

from ..._addresses import address_rule
from ...config import ConsensusConfig
from ...errors import ConfigError, StorageError
from ...kv import Client, Right
from ...raft import default_name, name_rule
from ...storage import Identity, RealFileSystem
from ...storage.log.identity import read_identity
from ._advertised import is_for_this_machine, mismatch, remote_and_loopback
from ._clients import Clients
from ._model import (
    MISSING,
    BackupConfig,
    ConfigFileError,
    ConfiguredMember,
    LogConfig,
    NodeConfig,
    Sources,
    StorageConfig,
)
from ._table import Table, text_rule

if TYPE_CHECKING:
    from ...tls import ListenerTls, PeerTls

SECTOR = 512
TRANSPORTS = ("stream", "http", "quic")
LOG_LEVELS = ("debug", "info", "warn", "error", "critical")
LOG_FORMATS = ("text", "json")
_PORT_OF_ENDPOINT = re.compile(r"tcp6?:(?:port=)?(-?[0-9]+)(?::|$)")
_PLAIN_ENDPOINT = re.compile(r"(?:haproxy:)*(?:tcp6?|unix|systemd)(?::|$)")
_DOTTED = re.compile(r"[A-Za-z_]\w*(\.[A-Za-z_]\w*)*:[A-Za-z_]\w*(\.[A-Za-z_]\w*)*")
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
        raise ConfigFileError(path, "", MISSING, f"cannot be read: {error.strerror or error}") from None
    except UnicodeDecodeError as error:
        raise ConfigFileError(path, "", MISSING, f"is not UTF-8 (byte {error.start})") from None
    except (ValueError, RecursionError) as error:
        # tomllib.TOMLDecodeError, or another ValueError from the conversion of a value.
        reason = "nested too deeply" if isinstance(error, RecursionError) else str(error)
        raise ConfigFileError(path, "", MISSING, f"is not valid TOML: {reason}") from None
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
        raise ConfigFileError(sources.of(key), key, MISSING, "is nested too deeply")
    if isinstance(value, dict):
        for name, each in value.items():
            _check_extent(sources, f"{key}.{name}" if key else name, each, depth + 1)
    elif isinstance(value, list):
        for at, each in enumerate(value, 1):
            _check_extent(sources, f"{key}[{at}]", each, depth + 1)
    elif type(value) is int and not -(1 << 63) <= value < 1 << 63:
        raise ConfigFileError(sources.of(key), key, MISSING, "is not a 64-bit integer")


def parse_config(
    document: Mapping[str, Any], sources: Sources, *, with_keys: bool = True, clients_optional: bool = False
) -> NodeConfig:
    """Validate a decoded configuration.

    :param sources: where it comes from, for errors. ``data_dir`` is relative to the file's directory.
    :param with_keys: see :func:`load_config`.
    :param clients_optional: whether members may lack a client address, and this node a listener for clients.
    :raises ConfigFileError: if it has an error.
    """
    top = Table(sources, "", document)
    node, listen, advertise = top.table("node"), top.table("listen"), top.table("advertise")
    cluster, raft, storage, log = top.table("cluster"), top.table("raft"), top.table("storage"), top.table("log")
    tls, backup = top.table("tls"), top.table("backup")
    client_tables = top.table("clients")
    top.finish()

    given_id = node.integer("id", 1, (1 << 63) - 1, 0)
    name = _name(node, "")
    data_dir = _data_dir(node)
    application = node.text("application", "kv")
    if application != "kv" and not _DOTTED.fullmatch(application):
        node.refuse("application", application, 'must be "kv" or "package.module:attribute"')
    cluster_name = node.text("cluster_name", ConsensusConfig().cluster_name)
    transport = node.text("transport", "stream")
    if transport not in TRANSPORTS:
        node.refuse("transport", transport, "must be " + " or ".join(f'"{each}"' for each in TRANSPORTS))
    node.finish()

    endpoints = {"peer": _endpoint(listen, "peer")}
    if listen.get("client") is not MISSING or not clients_optional:
        endpoints["client"] = _endpoint(listen, "client")
    client_endpoint = endpoints.get("client", "")
    if endpoints["peer"] == client_endpoint:
        listen.refuse("client", client_endpoint, "must differ from listen.peer")
    allowed_hosts = _allowed_hosts(listen)
    allow_anonymous = listen.flag("allow_anonymous")
    listen.finish()
    peer_tls, client_tls = tls.table("peer"), tls.table("client")
    tls.finish()
    secure_peer = _peer_tls(peer_tls, listen, endpoints["peer"], with_keys)
    if transport == "quic":
        _check_quic(node, endpoints["peer"], secure_peer is not None, with_keys)
    if client_tls.keys() and not client_endpoint:
        tls.refuse("client", MISSING, "needs a listener for clients: give this member a client address")
    secure_client = _client_tls(client_tls, with_keys)

    with_certificates = secure_client is not None and bool(secure_client.authority)
    clients = _clients(client_tables, with_certificates)
    _check_authentication(listen, client_endpoint, allow_anonymous, clients is not None or with_certificates)
    members, join, existing = _cluster(cluster, clients_optional)
    owner = _owner(data_dir)
    who = (owner.node_id, owner.name) if owner else (given_id, name)
    own = next((each for each in members if each.name == who[1]), None)
    own = own or next((each for each in members if each.node_id == who[0] != 0), None)
    node_id = given_id or (own.node_id if own else 0)
    peer, client = _advertised(advertise, own, owner)
    if existing and not join:
        join = tuple(each.peer_address for each in members if each is not own)
    warnings = _warnings(listen, advertise, endpoints, {"peer": peer, "client": client}, members, join)
    for revoked in clients.without_tokens() if clients else ():
        warnings.append(str(client_tables.error(f"{revoked}.token", MISSING, "the file is empty; no token is valid")))
    host = client.rpartition(":")[0].strip("[]")
    if secure_client is not None and host and not secure_client.names(host):
        rule = f"does not name {host}, the host in this node's address for clients; they would refuse it"
        warnings.append(str(client_tls.error("certificate", client_tls.get("certificate"), rule)))
    return NodeConfig(
        sources=sources,
        node_id=node_id,
        name=name,
        data_dir=data_dir,
        application=application,
        transport=transport,
        peer_endpoint=endpoints["peer"],
        client_endpoint=client_endpoint,
        peer_address=peer,
        client_address=client,
        allow_anonymous=allow_anonymous,
        allowed_hosts=allowed_hosts,
        members=members,
        join=join,
        existing=existing,
        first_start_errors=tuple(_first_start_errors(top, node_id, name, own, (peer, client), members, join)),
        consensus=_consensus(raft, cluster_name),
        storage=_storage(storage),
        backup=_backup(backup),
        clients=clients,
        log=_log(log),
        peer_tls=secure_peer,
        client_tls=secure_client,
        warnings=tuple(warnings),
    )


def _first_start_errors(
    top: Table,
    node_id: int,
    name: str,
    own: ConfiguredMember | None,
    advertised: tuple[str, str],
    members: tuple[ConfiguredMember, ...],
    join: tuple[str, ...],
) -> Iterator[ConfigFileError]:
    """Yield the errors that matter only on a node's first start."""
    if not node_id:
        yield top.error("node.id", MISSING, "is missing; it must be a positive integer that no member has ever had")
    elif own is not None and own.node_id != node_id:
        yield top.error("node.id", node_id, f"differs from the id of {own.name} in cluster.members ({own.node_id})")
    if not members and not join:
        rule = "is missing; name the initial members here, or running ones in cluster.join"
        yield top.error("cluster.members", MISSING, rule)
    if join:
        if advertised[0].lower() in {address.lower() for address in join}:
            rule = f"names this node itself ({advertised[0]}); it must name running members"
            yield top.error("cluster.join", list(join), rule)
        yield from _duplicates(top, [(f"cluster.join[{at}]", address) for at, address in enumerate(join, 1)])
        return
    addresses: list[tuple[str, str]] = []
    for at, member in enumerate(members):
        key, others = f"cluster.members[{at + 1}]", members[:at]
        if not member.node_id:
            yield top.error(f"{key}.id", MISSING, "is missing; it must be a positive integer")
        elif any(member.node_id == other.node_id for other in others):
            yield top.error(f"{key}.id", member.node_id, "is also the id of another member")
        elif any(member.name == other.name for other in others):
            yield top.error(f"{key}.name", member.name, "is also the name of another member")
        addresses += [(f"{key}.peer", member.peer_address), (f"{key}.client", member.client_address)]
    yield from _duplicates(top, addresses)
    if members and own is None:
        mine = f"{name} (id {node_id})" if name else f"id {node_id}"
        yield top.error("cluster.members", [each.name for each in members], f"lacks this node itself, {mine}")
    if name and own is not None and own.name != name:
        yield top.error(
            "node.name", name, f"differs from the name of node {own.node_id} in cluster.members ({own.name})"
        )
    if own is not None:
        for key, mine, listed in zip(
            ("peer", "client"), advertised, (own.peer_address, own.client_address), strict=True
        ):
            if mine != listed:
                rule = f"differs from this node's entry in cluster.members ({listed})"
                yield top.error(f"advertise.{key}", mine, rule)


def _duplicates(top: Table, addresses: list[tuple[str, str]]) -> Iterator[ConfigFileError]:
    seen: dict[str, str] = {}
    for key, address in addresses:
        if address and address.lower() in seen:
            yield top.error(key, address, f"is also the address of {seen[address.lower()]}")
        seen[address.lower()] = key


def _data_dir(node: Table) -> str:
    value = node.text("data_dir", missing="a directory, relative to this file or absolute")
    absolute = node.path(value)
    if os.path.exists(absolute) and not os.path.isdir(absolute):
        node.refuse("data_dir", value, "exists and is not a directory")
    return absolute


def _owner(data_dir: str) -> Identity | None:
    """Return the identity in a data directory that belongs to a cluster; it takes precedence over the file."""
    with suppress(StorageError):  # the start reports it
        identity = read_identity(RealFileSystem(), data_dir)
        return identity if identity and identity.cluster_id else None
    return None


def _endpoint(listen: Table, name: str) -> str:
    value = listen.text(name, missing='a Twisted endpoint, such as "tcp:7001:interface=127.0.0.1"')
    if not _PLAIN_ENDPOINT.match(value):
        rule = f"must be a Twisted endpoint of the kind tcp, tcp6, unix or systemd; certificates belong in [tls.{name}]"
        listen.refuse(name, value, rule)
    port = _PORT_OF_ENDPOINT.match(value)
    if port and (len(port[1]) > 5 or not 0 < int(port[1]) < 65536):
        listen.refuse(name, value, "the port must be between 1 and 65535")
    # This does not import the reactor.
    from twisted.internet.endpoints import serverFromString

    try:
        serverFromString(None, value)
    except Exception as error:
        # Parsers of endpoints, some by third parties, may raise any error.
        reason = f"{error.strerror}: {error.filename}" if isinstance(error, OSError) else str(error)
        listen.refuse(name, value, f'must be a Twisted endpoint, such as "tcp:7001:interface=127.0.0.1" ({reason})')
    return value


def _allowed_hosts(listen: Table) -> tuple[str, ...]:
    names = listen.get("allowed_hosts")
    if names is MISSING:
        return ()
    if not isinstance(names, list):
        listen.refuse("allowed_hosts", names, 'must be a list of host names, ["db.example.com", …]')
    for at, name in enumerate(names, 1):
        if not isinstance(name, str) or address_rule(f"{name}:1") is not None:
            listen.refuse(f"allowed_hosts[{at}]", name, "must be a host name, without a scheme or port")
    return tuple(names)


def _check_quic(node: Table, endpoint: str, has_tls: bool, runs_node: bool) -> None:
    if not has_tls:
        node.refuse("transport", "quic", "needs certificates in [tls.peer], because there is no QUIC without TLS")
    if not endpoint.startswith(("tcp:", "tcp6:")):
        node.refuse("transport", "quic", "needs a tcp or tcp6 endpoint in listen.peer, whose port it also uses for UDP")
    if runs_node and find_spec("aioquic") is None:
        node.refuse("transport", "quic", "needs aioquic: install this package with its extra quic")


def _peer_tls(table: Table, listen: Table, endpoint: str, with_key: bool) -> PeerTls | None:
    """Return the members' TLS. Without it, the listener must not be reachable from other machines by accident."""
    insecure = table.get("insecure")
    if insecure is MISSING or insecure is False:
        if table.keys() not in ([], ["insecure"]):
            from ...tls import PeerTls

            return _tls(table, partial(PeerTls, with_key=with_key), ("certificate", "key", "authority"))
        if not is_for_this_machine(endpoint):
            rule = (
                "would let everybody who reaches it control the cluster: name certificates in [tls.peer], which "
                "zconsensus certs makes, or say insecure = true there if only members can reach it"
            )
            listen.refuse("peer", endpoint, rule)
    elif insecure is not True:
        table.refuse("insecure", insecure, "must be true or false")
    elif table.keys() != ["insecure"]:
        table.refuse("insecure", insecure, "contradicts the other keys of this table; remove it or them")
    return None


def _client_tls(table: Table, with_key: bool) -> ListenerTls | None:
    if not table.keys():
        return None
    from ...tls import ListenerTls

    return _tls(table, partial(ListenerTls, with_key=with_key), ("certificate", "key"))


def _tls(table: Table, kind: Callable[[str, str, str, str], _Tls], required: tuple[str, ...]) -> _Tls:
    """Read certificate, key, authority and revocation list."""
    named = {
        key: table.text(key, None if key in required else "", missing="a file in PEM format, relative to this file")
        for key in ("certificate", "key", "authority", "crl")
    }
    table.finish()
    paths = {key: table.path(value) if value else "" for key, value in named.items()}
    try:
        return kind(paths["certificate"], paths["key"], paths["authority"], paths["crl"])
    except ConfigError as error:
        table.refuse(error.field, named[error.field], error.rule)


def _clients(tables: Table, with_certificates: bool) -> Clients | None:
    """Read the clients.

    :param with_certificates: whether the listener verifies clients' certificates.
    """
    clients, names = Clients(), tables.keys()
    for name in names:
        if text_rule(name) is not None:
            tables.refuse(name, MISSING, "must not be empty or have control characters")
        table = tables.table(name)
        token, certificate = table.text("token", ""), table.text("certificate", "")
        if not token and not certificate:
            table.missing("token", "is missing; it must be a file with the client's token, unless it has a certificate")
        if certificate and not with_certificates:
            table.refuse("certificate", certificate, "needs an authority in [tls.client] that has issued it")
        rights = {right: _prefixes(table, right.value) for right in (Right.READ, Right.WRITE)}
        rights[Right.ADMINISTER] = (b"",) if table.flag("administer") else ()
        table.finish()
        path = table.path(token) if token else ""
        try:
            clients.add(Client(name, rights), path, certificate)
        except ConfigError as error:
            if error.field == "token" and not os.path.exists(path):
                table.missing("token", f"must name a file with the token; the file that it names {error.rule}")
            table.refuse(error.field, {"certificate": certificate, "token": token}[error.field], error.rule)
    return clients or None


def _check_authentication(listen: Table, endpoint: str, allow_anonymous: bool, authenticates: bool) -> None:
    """Refuse a client listener that would be open to other machines by accident.

    :param authenticates: whether clients need a token or a certificate.
    """
    if allow_anonymous and authenticates:
        rule = "contradicts the tables [clients.NAME] or the authority in [tls.client]; remove it or them"
        listen.refuse("allow_anonymous", allow_anonymous, rule)
    if not (allow_anonymous or authenticates or not endpoint or is_for_this_machine(endpoint)):
        rule = (
            "would let everybody who reaches it read, write and administer: name the clients in [clients.NAME], or "
            "set allow_anonymous = true in [listen] if only trusted clients can reach it"
        )
        listen.refuse("client", endpoint, rule)


def _prefixes(table: Table, key: str) -> tuple[bytes, ...]:
    """Read prefixes of keys, percent-encoded as in a URL."""
    value = table.get(key)
    if value is MISSING:
        return ()
    if not isinstance(value, list) or not all(isinstance(each, str) for each in value):
        table.refuse(key, value, 'must be a list of prefixes of keys, ["app/", …]; [""] stands for all keys')
    return tuple(unquote_to_bytes(each) for each in value)


def _name(table: Table, default: str | None) -> str:
    name = table.text("name", default, missing="there if there is no id")
    rule = name_rule(name) if name else None
    if rule is not None:
        table.refuse("name", name, rule)
    return name


def _address(table: Table, key: str, value: object) -> str:
    if not isinstance(value, str):
        table.refuse(key, value, 'must be text, "host:port"')
    rule = address_rule(value)
    if rule is not None:
        table.refuse(key, value, rule)
    return value


def _advertised(advertise: Table, own: ConfiguredMember | None, owner: Identity | None) -> tuple[str, str]:
    who = f", which is node {owner.node_id} according to its data directory" if owner else ""
    found = []
    for name in ("peer", "client"):
        listed = getattr(own, f"{name}_address") if own else None
        value = advertise.get(name)
        if value is not MISSING:
            address = _address(advertise, name, value)
        elif listed is not None:
            address = listed
        else:
            advertise.missing(name, f'is missing; it must be the "host:port" at which others reach this node{who}')
        found.append(address)
    advertise.finish()
    if found[0].lower() == found[1].lower():
        advertise.refuse("client", found[1], "must differ from the peer address")
    return found[0], found[1]


def _warnings(
    listen: Table,
    advertise: Table,
    endpoints: Mapping[str, str],
    addresses: Mapping[str, str],
    members: tuple[ConfiguredMember, ...],
    join: tuple[str, ...],
) -> list[str]:
    """Compare this node's addresses with its listeners and the other nodes' addresses; refuse impossible ones."""
    warnings = []
    for name, endpoint in endpoints.items():
        found = mismatch(endpoint, addresses[name])
        if found is not None and found.certain:
            listen.refuse(name, endpoint, found.reason)
        if found is not None:
            rule = f"{found.reason}; this works only if a proxy or port mapping forwards from there"
            warnings.append(str(listen.error(name, endpoint, rule)))
    mixed = remote_and_loopback([addresses["peer"], *(member.peer_address for member in members), *join])
    if mixed is not None:
        far, near = mixed
        rule = f"one node is at {near}, which only its own machine can reach, and another at {far}"
        warnings.append(str(advertise.error("peer", addresses["peer"], rule)))
    return warnings


def _cluster(cluster: Table, clients_optional: bool) -> tuple[tuple[ConfiguredMember, ...], tuple[str, ...], bool]:
    members, join, existing = cluster.get("members"), cluster.get("join"), cluster.flag("existing")
    cluster.finish()
    found = () if members is MISSING else _members(cluster, members, clients_optional)
    if join is MISSING:
        return found, (), existing
    if not isinstance(join, list) or not join:
        cluster.refuse("join", join, 'must be a list of peer addresses, ["host:port", …]')
    return found, tuple(_address(cluster, f"join[{at}]", value) for at, value in enumerate(join, 1)), existing


def _members(cluster: Table, value: object, clients_optional: bool) -> tuple[ConfiguredMember, ...]:
    if not isinstance(value, list) or not value:
        cluster.refuse("members", value, 'must be a list of {id = 1, peer = "host:port", client = "host:port"}')
    members: list[ConfiguredMember] = []
    for at, row in enumerate(value, 1):
        key = f"members[{at}]"
        if not isinstance(row, dict):
            cluster.refuse(key, row, 'must be {id = 1, peer = "host:port", client = "host:port"}')
        table = Table(cluster.sources, f"{cluster.name}.{key}", row)
        member_id = table.integer("id", 1, (1 << 63) - 1, 0)
        peer = _address(table, "peer", table.text("peer", missing='"host:port"'))
        client = table.text("client", "" if clients_optional else None, missing='"host:port"')
        if client:
            _address(table, "client", client)
        name = _name(table, default_name(member_id) if member_id else None)
        table.finish()
        members.append(ConfiguredMember(member_id, peer, client, name))
    return tuple(members)


def _consensus(raft: Table, cluster_name: str) -> ConsensusConfig:
    values = {}
    for field in attrs.fields(ConsensusConfig):
        if field.name == "cluster_name":
            continue
        value = raft.get(field.alias)
        if value is not MISSING:
            values[field.alias] = value
    if "cluster_name" in raft._values:
        raft.refuse("cluster_name", raft._values["cluster_name"], "unknown key; it belongs in [node]")
    raft.finish()
    try:
        return ConsensusConfig(cluster_name=cluster_name, **values)
    except ConfigError as error:
        raft.refuse(error.field, error.value, error.rule)


def _backup(backup: Table) -> BackupConfig | None:
    if not backup.keys():
        return None
    directory = backup.text("directory", missing="the directory for the backups, relative to this file or absolute")
    defaults = BackupConfig(directory=backup.path(directory))
    every = backup.integer("every_minutes", 1, 525_600, defaults.every_minutes)
    keep = backup.integer("keep", 1, 1_000_000, defaults.keep)
    backup.finish()
    return attrs.evolve(defaults, every_minutes=every, keep=keep)


def _storage(storage: Table) -> StorageConfig:
    segment_bytes = storage.integer("segment_bytes", 1 << 20, 1 << 30, StorageConfig().segment_bytes)
    reserve_bytes = storage.integer("reserve_bytes", 64 << 10, 1 << 30, StorageConfig().reserve_bytes)
    if reserve_bytes % SECTOR:
        storage.refuse("reserve_bytes", reserve_bytes, f"must be a multiple of {SECTOR}")
    quota_bytes = storage.integer("quota_bytes", 1 << 20, 1 << 50, StorageConfig().quota_bytes)
    storage.finish()
    return StorageConfig(segment_bytes=segment_bytes, reserve_bytes=reserve_bytes, quota_bytes=quota_bytes)


def _log(log: Table) -> LogConfig:
    config = LogConfig(level=log.text("level", "info"), format=log.text("format", "text"))
    if config.level not in LOG_LEVELS:
        log.refuse("level", config.level, "must be one of " + ", ".join(LOG_LEVELS))
    if config.format not in LOG_FORMATS:
        log.refuse("format", config.format, "must be one of " + ", ".join(LOG_FORMATS))
    log.finish()
    return config
