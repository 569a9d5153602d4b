"""The store's interface for clients in front of any node."""

from __future__ import annotations

from typing import Any

from tests.kits.web.hosts import host_of
from zlayer_consensus import ConsensusNode, Host
from zlayer_consensus.contrib.kv import APPLICATION, KeyValueService
from zlayer_consensus.contrib.kv._setup import set_up


def store_host(node: ConsensusNode, *arguments: Any, **options: Any) -> tuple[Host, KeyValueService]:
    """Return the host of a node that runs the store, and the service behind its routes."""
    stores: list[KeyValueService] = []
    application = APPLICATION.replace(setup=lambda host: stores.append(set_up(host)))
    return host_of(node, application, *arguments, **options), stores[0]
