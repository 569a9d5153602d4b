"""Sample configuration files, and a way to parse them with changes."""

from __future__ import annotations

import tomllib
from typing import Any

from zlayer_consensus._config.file import Sources
from zlayer_consensus.daemon._config._model import NodeConfig
from zlayer_consensus.daemon._config._parser import parse_config

BOOTSTRAP = """
[node]
id = 1
data_dir = "data"
[listen]
peer = "tcp:7001:interface=127.0.0.1"
client = "tcp:8001:interface=127.0.0.1"
[cluster]
members = [
    { id = 1, peer = "a:7001", client = "a:8001" },
    { id = 2, peer = "b:7001", client = "b:8001" },
    { id = 3, peer = "c:7001", client = "c:8001" },
]
"""

LOCAL = BOOTSTRAP.replace('"a:', '"127.0.0.1:').replace('"b:', '"127.0.0.2:').replace('"c:', '"127.0.0.3:')
"""Members on one machine, which need no certificates."""

JOIN = """
[node]
id = 4
data_dir = "/srv/data"
[listen]
peer = "tcp:7001"
client = "tcp:8001"
[advertise]
peer = "d:7001"
client = "d:8001"
[cluster]
join = ["a:7001", "b:7001"]
"""


def parse(text: str, **changes: Any) -> NodeConfig:
    """Parse ``text`` with changes: ``table__key=value`` sets a value, and None removes it.

    Peers need no certificates. Anonymous clients are allowed, unless the changes configure clients.
    """
    document = {"tls": {"peer": {"insecure": True}}} | tomllib.loads(text)
    if not changes.keys() & {"clients", "tls__client"}:
        document["listen"]["allow_anonymous"] = True
    for name, value in changes.items():
        table, _, key = name.partition("__")
        if not key:
            document[table] = value
        elif value is None:
            del document[table][key]
        else:
            document.setdefault(table, {})[key] = value
    return parse_config(document, Sources("/etc/z/node.toml"))
