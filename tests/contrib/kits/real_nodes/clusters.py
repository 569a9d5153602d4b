"""A measured cluster that runs the store."""

from __future__ import annotations

from tests.kits.real_nodes.clusters import ZLayer

__all__ = ["Store"]


class Store(ZLayer):
    """Nodes of this project that run the key-value store."""

    application = "kv"
    keys_path = b"/v1/kv"
