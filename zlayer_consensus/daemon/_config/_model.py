"""A node's validated configuration, and the error for a setting that is wrong."""

from __future__ import annotations

import json
import os
from collections.abc import Mapping
from typing import TYPE_CHECKING

import attrs
from msgspec import UNSET

from ..._config.consensus import ConsensusConfig
from ...errors import ConfigError
from ._advertised import is_for_this_machine
from ._clients import Clients
from ._tables import BackupConfig, ConfiguredMember, LogConfig, StorageConfig

if TYPE_CHECKING:
    from ...tls import ListenerTls, PeerTls

_SECRET_FILES = (".token", ".key")
"""Keys that name a file with a secret. Errors show their value only if it is an existing path, since it might be the
secret itself."""


class ConfigFileError(ConfigError):
    """A setting breaks a rule. Its text is one line: file or environment variable, key, value, rule."""

    def __init__(self, path: str, key: str, value: object, rule: str) -> None:
        shown = "" if value is UNSET else f" = {_shown(value)}"
        super().__init__(key, None if value is UNSET else value, rule)
        # A quoted key can hold anything; the line stays one line.
        printable = json.dumps(key[:200], ensure_ascii=False)[1:-1]
        self.args = (f"{path}: {printable}{shown}: {rule}" if key else f"{path}: {rule}",)
        self.path = path


@attrs.frozen
class Sources:
    """Where the settings come from.

    :param path: the configuration file, as the user gave it.
    :param variables: the name of the environment variable behind each overridden setting, by dotted key.
    """

    path: str
    variables: Mapping[str, str] = attrs.field(factory=dict)

    def of(self, key: str) -> str:
        """Return the file or the variable that a setting, or a part of it, comes from."""
        return self.variables.get(key.partition("[")[0], self.path)

    def error(self, key: str, value: object, rule: str) -> ConfigFileError:
        """Return the error for a setting that breaks a rule."""
        if key.endswith(_SECRET_FILES) and not (isinstance(value, str) and os.path.exists(self.resolve(value))):
            value = UNSET
        return ConfigFileError(self.of(key), key, value, rule)

    def resolve(self, path: str) -> str:
        """Return the absolute form of a path that may be relative to the file."""
        base = os.path.dirname(os.path.abspath(self.path))
        return os.path.normpath(os.path.join(base, os.path.expanduser(path)))

    def overrides(self) -> str:
        """Return which variables set which keys, as one line; empty if none does."""
        return ", ".join(f"{key} by {variable}" for key, variable in self.variables.items())


@attrs.frozen(kw_only=True)
class NodeConfig:
    """The validated content of one node's configuration file.

    :param sources: the file, and the environment variables that take precedence over it.
    :param node_id: this node's id, or 0 if the file has none.
    :param name: this node's name, or empty if the file has none.
    :param data_dir: absolute path of the data directory.
    :param application: ``kv`` or ``package.module:attribute``.
    :param transport: how this node calls its peers; one of ``TRANSPORTS``.
    :param peer_endpoint, client_endpoint: Twisted endpoint descriptions to listen on.
    :param peer_address, client_address: ``host:port`` at which others reach this node. The endpoint and the address
        for clients are empty if an embedded node has no listener for them.
    :param allow_anonymous: whether everybody may do anything, even from another machine.
    :param allowed_hosts: other DNS names at which clients reach this node.
    :param members: the initial members. Later their addresses help to find members that have moved.
    :param join: peer addresses of running members, or empty if the node bootstraps the cluster.
    :param existing: whether the cluster already exists, so that a node without data never bootstraps a new one.
    :param first_start_errors: errors that prevent a node's first start with this file. They do not matter once the data
        directory has the node's identity.
    :param consensus: the settings of the Raft member.
    :param storage: the settings of the stores.
    :param backup: when and where the node takes backups; None if it takes none by itself.
    :param clients: the clients that the node knows; None if everybody may do anything.
    :param log: the settings of the log.
    :param peer_tls, client_tls: certificates and keys of both listeners; None if a listener does not use TLS.
    :param warnings: settings that work in unusual networks only; one line each, with file, key, value and reason.
    """

    sources: Sources
    node_id: int
    name: str
    data_dir: str
    application: str
    transport: str
    peer_endpoint: str
    client_endpoint: str
    peer_address: str
    client_address: str
    allow_anonymous: bool
    allowed_hosts: tuple[str, ...]
    members: tuple[ConfiguredMember, ...]
    join: tuple[str, ...]
    existing: bool
    first_start_errors: tuple[ConfigFileError, ...] = ()
    consensus: ConsensusConfig
    storage: StorageConfig
    backup: BackupConfig | None
    clients: Clients | None
    log: LogConfig
    peer_tls: PeerTls | None = None
    client_tls: ListenerTls | None = None
    warnings: tuple[str, ...] = ()

    @property
    def certificates(self) -> dict[str, ListenerTls]:
        """The TLS of each listener that uses it, by ``peer`` and ``client``."""
        found = {"peer": self.peer_tls, "client": self.client_tls}
        return {name: tls for name, tls in found.items() if tls is not None}

    @property
    def exposure(self) -> str:
        """A warning if tokens travel between machines without encryption; otherwise empty.

        It is no error, because a proxy or a tunnel may encrypt them.
        """
        local = not self.client_endpoint or is_for_this_machine(self.client_endpoint)
        if self.clients is None or self.client_tls is not None or local:
            return ""
        reason = "clients send their tokens unencrypted; name a certificate in [tls.client]"
        return str(self.sources.error("listen.client", self.client_endpoint, reason))


def _shown(value: object) -> str:
    """Return a value as TOML shows it, on one line, shortened."""
    text = json.dumps(value, ensure_ascii=False, default=str)
    return text if len(text) <= 80 else text[:77] + "..."
