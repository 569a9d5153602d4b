"""The tables of a configuration file: their keys, with types, ranges and defaults.

:class:`~zlayer_consensus.ConsensusConfig` declares the keys of ``[raft]``. An empty text or an id of 0 is the default
of a key that is not given; a file cannot have these values.
"""

from __future__ import annotations

import re
from collections.abc import Sized
from functools import partial
from typing import Annotated, Any, Final, Literal

from msgspec import Meta, Struct, field

from .._plugins import APPLICATIONS, application_choices
from .._util.addresses import address_rule, name_rule
from ..raft import DEFAULT_QUOTA, ConsensusConfig

_SECTOR = 512
_PORT_OF_ENDPOINT = re.compile(r"tcp6?:(?:port=)?(-?[0-9]+)(?::|$)")
_PLAIN_ENDPOINT = re.compile(r"(?:haproxy:)*(?:tcp6?|unix|systemd)(?::|$)")
_SYSTEMD_ENDPOINT = re.compile(r"(?:haproxy:)*systemd:")
_ENDPOINT = 'a Twisted endpoint, such as "tcp:7001:interface=127.0.0.1"'
_DOTTED = re.compile(r"[A-Za-z_]\w*(\.[A-Za-z_]\w*)*:[A-Za-z_]\w*(\.[A-Za-z_]\w*)*")
_MEMBER = '{id = 1, peer = "host:port", client = "host:port"}'


def text_rule(value: str) -> str | None:
    """Return the rule that a human-readable text breaks, or None if it is valid."""
    if not value or any(ord(each) < 32 or ord(each) == 127 or 0xD800 <= ord(each) < 0xE000 for each in value):
        return "must not be empty or have control characters"
    return None


def application_rule(value: str) -> str | None:
    """Return the rule that a value of ``node.application`` breaks, or None if it is valid."""
    path, _, name = value.partition(":")
    if path.endswith(".py"):
        module = path.removesuffix(".py").lstrip("./").replace("/", ".")
        return f'must name a module and an attribute, not a file: write "{module}:{name or "application"}"'
    if value in APPLICATIONS or _DOTTED.fullmatch(value):
        return None
    return f"must be {application_choices()}"


def _transport_rule(value: str) -> str | None:
    if value in TRANSPORTS or _DOTTED.fullmatch(value):
        return None
    return f'must be one of {", ".join(TRANSPORTS)}, or "package.module:attribute"'


def _factory_rule(value: str) -> str | None:
    return None if not value or _DOTTED.fullmatch(value) else 'must be "package.module:attribute"'


def _credential_rule(value: str) -> str | None:
    return text_rule(value) and "must be the path of a file, or env:NAME if the variable NAME has its content"


def _host_rule(value: str) -> str | None:
    return address_rule(f"{value}:1") and "must be a host name, without a scheme, a port or a final dot"


def _sectors_rule(size: int) -> str | None:
    return f"must be a multiple of {_SECTOR}" if size % _SECTOR else None


def _not_empty(values: Sized) -> str | None:
    return None if values else "must not be empty"


def _endpoint_rule(listener: str, value: str) -> str | None:
    if not _PLAIN_ENDPOINT.match(value):
        kinds = "tcp, tcp6, unix or systemd"
        return f"must be a Twisted endpoint of the kind {kinds}; certificates belong in [tls.{listener}]"
    port = _PORT_OF_ENDPOINT.match(value)
    if port and (len(port[1]) > 5 or not 0 < int(port[1]) < 65536):
        return "the port must be between 1 and 65535"
    # This does not import the reactor.
    from twisted.internet.endpoints import serverFromString

    try:
        serverFromString(None, value)
    except Exception as error:
        if isinstance(error, LookupError) and _SYSTEMD_ENDPOINT.match(value):
            return None  # only the node gets the socket, but tools read its file, too
        # Parsers of endpoints, some by third parties, may raise any error.
        reason = f"{error.strerror}: {error.filename}" if isinstance(error, OSError) else str(error)
        return f"must be {_ENDPOINT} ({reason})"
    return None


_Text = Annotated[str, Meta(description="text, in quotes"), text_rule]
_Credential = Annotated[str, Meta(description="the path of a file, or env:NAME"), _credential_rule]
_Directory = Annotated[str, Meta(description="a directory, relative to this file or absolute"), text_rule]
_Endpoint = Annotated[str, Meta(description=_ENDPOINT), text_rule]
_Address = Annotated[str, Meta(description='text, "host:port"'), address_rule]
_Host = Annotated[str, Meta(description="a host name"), _host_rule]
_Id = Annotated[int, Meta(ge=1, le=(1 << 63) - 1)]
_Name = Annotated[_Text, name_rule]
_Prefixes = Annotated[tuple[str, ...], Meta(description='a list of prefixes of keys, ["app/", …]; [""] is for all')]
_Factory = Annotated[str, Meta(description='text, "package.module:attribute"'), _factory_rule]

TRANSPORTS: Final = ("stream", "http", "quic")

NOT_IN_RAFT: Final = {"cluster_name": "node", "release_label": "node", "quota_bytes": "storage"}
"""The settings of :class:`~zlayer_consensus.ConsensusConfig` that a file has in another table, with that table."""


class NodeTable(Struct, frozen=True):
    """``[node]``: who this node is, and what it runs."""

    data_dir: _Directory
    id: _Id = 0
    name: _Name = ""
    application: Annotated[_Text, application_rule] = ""
    cluster_name: _Text = ConsensusConfig().cluster_name
    transport: Annotated[_Text, _transport_rule] = "stream"
    release_label: str = ""


class ListenTable(Struct, frozen=True):
    """``[listen]``: the listeners. Only an embedded node may have none for clients."""

    peer: Annotated[_Endpoint, partial(_endpoint_rule, "peer")]
    client: Annotated[_Endpoint, partial(_endpoint_rule, "client")] = ""
    allowed_hosts: Annotated[tuple[_Host, ...], Meta(description='a list of host names, ["db.example.com", …]')] = ()
    allow_anonymous: bool = False


class AdvertiseTable(Struct, frozen=True):
    """``[advertise]``: the addresses at which others reach this node."""

    peer: _Address = ""
    client: _Address = ""


class ConfiguredMember(Struct, frozen=True):
    """One member in ``cluster.members``. Its id is 0 if the file has none; a new cluster needs all ids."""

    peer_address: _Address = field(name="peer")
    client_address: _Address = field(name="client", default="")
    node_id: _Id = field(name="id", default=0)
    name: _Name = ""


_Member = Annotated[ConfiguredMember, Meta(description=_MEMBER)]


class ClusterTable(Struct, frozen=True):
    """``[cluster]``: how this node finds its cluster."""

    members: Annotated[tuple[_Member, ...], Meta(description=f"a list of {_MEMBER}"), _not_empty] = ()
    join: Annotated[tuple[_Address, ...], Meta(description='a list of addresses, ["host:port", …]'), _not_empty] = ()
    existing: bool = False


class TlsFiles(Struct, frozen=True):
    """``[tls.client]``: the paths of a listener's files."""

    certificate: _Credential = ""
    key: _Credential = ""
    authority: _Credential = ""
    crl: _Credential = ""


class PeerTlsTable(TlsFiles, frozen=True):
    """``[tls.peer]``: the paths of the files, or the choice to do without."""

    insecure: bool = False


class TlsTable(Struct, frozen=True):
    """``[tls]``."""

    peer: PeerTlsTable = PeerTlsTable()
    client: TlsFiles = TlsFiles()


class ClientTable(Struct, frozen=True):
    """``[clients.NAME]``: how a client is authenticated, and its rights. Prefixes are percent-encoded as in a URL."""

    token: _Credential = ""
    certificate: _Text = ""
    read: _Prefixes = ()
    write: _Prefixes = ()
    administer: bool = False


class StorageConfig(Struct, frozen=True):
    """``[storage]``: the stores, and the settings of those in files.

    :param segment_bytes: size of one segment file of the log. Purging frees whole segments.
    :param reserve_bytes: size of the file that is reserved for the log when the disk is full.
    :param quota_bytes: see :class:`~zlayer_consensus.ConsensusConfig`.
    :param log_store, snapshot_store: the factories of stores of one's own; empty for the file stores.
    """

    segment_bytes: Annotated[int, Meta(ge=1 << 20, le=1 << 30)] = 16 << 20
    reserve_bytes: Annotated[int, Meta(ge=64 << 10, le=1 << 30), _sectors_rule] = 4 << 20
    quota_bytes: Annotated[int, Meta(ge=1 << 20, le=1 << 50)] = DEFAULT_QUOTA
    log_store: _Factory = ""
    snapshot_store: _Factory = ""


class LogConfig(Struct, frozen=True):
    """``[log]``: the settings of the log.

    :param level: the lowest level that is logged.
    :param format: ``text``, or ``json`` for one JSON object per line.
    """

    level: Literal["debug", "info", "warn", "error", "critical"] = "info"
    format: Literal["text", "json"] = "text"


class BackupConfig(Struct, frozen=True):
    """``[backup]``: when and where to take backups.

    :param directory: the directory. In a :class:`NodeConfig`, its path is absolute.
    :param every_minutes: how often, counted from midnight UTC.
    :param keep: how many backups are kept.
    """

    directory: _Directory
    every_minutes: Annotated[int, Meta(ge=1, le=525_600)] = 1440
    keep: Annotated[int, Meta(ge=1, le=1_000_000)] = 7


class ConfigFile(Struct, frozen=True):
    """A whole configuration file."""

    node: NodeTable
    listen: ListenTable
    advertise: AdvertiseTable = AdvertiseTable()
    cluster: ClusterTable = ClusterTable()
    raft: dict[str, Any] = field(default_factory=dict)
    storage: StorageConfig = StorageConfig()
    log: LogConfig = LogConfig()
    tls: TlsTable = TlsTable()
    backup: BackupConfig | None = None
    clients: dict[_Text, ClientTable] = field(default_factory=dict)
