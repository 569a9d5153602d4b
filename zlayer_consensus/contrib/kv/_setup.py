"""Plugs the store into a node's interface for clients."""

from __future__ import annotations

from typing import Final

from ...daemon import Host
from ._calls import KeyValueCalls
from ._etcd.protocol import add_etcd
from ._reports import StoreReports
from ._routes import KeyValueApi
from ._service import KeyValueService

_REFUSED: Final = {
    "key_too_long": 413,
    "too_many_keys": 413,
    "too_many_operations": 413,
    "result_too_large": 413,
    "compacted": 410,
    "future_revision": 400,
    "empty_key": 400,
    "invalid_range": 400,
    "invalid_limit": 400,
    "invalid_revision": 400,
    "invalid_compare": 400,
    "invalid_command": 400,
    "duplicate_key": 400,
    "value_provided": 400,
    "lease_provided": 400,
    "invalid_lease": 400,
    "invalid_ttl": 400,
    "too_many_values": 413,
    "too_many_lease_keys": 413,
    "key_not_found": 404,
    "lease_not_found": 404,
}
"""HTTP statuses for the store's refusals, by reason. Others, such as ``lease_exists``, get 409."""


def set_up(host: Host) -> KeyValueService:
    """Add the store's calls, routes and reports to a host; return the service behind them."""
    store = KeyValueService(host.node, host.budget, host.config.effective_proposal_timeout)
    host.serve_calls(KeyValueCalls(store))
    host.add_http_statuses(_REFUSED)
    KeyValueApi(store).add_to(host)
    add_etcd(host, store)
    reports = StoreReports(host, store)
    host.add_status_field("store", reports.status)
    host.add_metrics(reports.metrics)
    host.add_problems(reports.problems)
    return store
