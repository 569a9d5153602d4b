"""The replicated key-value store, which a node runs with ``application = "kv"``.

An embedding application can use it as well: run :data:`APPLICATION`, and use a :class:`LocalClient`. Every protocol
uses the store through one service, which checks rights, proposes commands, and serves reads and watches.

- ``_cli``, ``_simulation``: what it adds to the ``zconsensus`` command and to the simulator.
- ``_client``, ``aio``, ``blocking``, ``_adapters``, ``_errors``: the clients, and their errors.
- ``_application``, ``_setup``, ``_reports``: the store as an application, and what it adds to its node.
- ``_calls``, ``_routes``, ``_etcd``: the protocols: our own, that for ``curl``, and etcd's.
- ``_service``, ``_reads``, ``_watches``: the service.
- ``_state``: the state machine.
- ``_model``, ``_commands``, ``_plain``, ``_validation``: requests and results, their encoding and their limits.
"""

from ..._util.exports import lazy_exports

__getattr__, _, _ = lazy_exports(__name__)

__all__ = [
    "APPLICATION",
    "TO_THE_END",
    "Compare",
    "Comparison",
    "Delete",
    "DeleteResult",
    "Election",
    "Event",
    "KeyValue",
    "KeyValueClient",
    "Lease",
    "LeaseLost",
    "LocalClient",
    "Lock",
    "LockLost",
    "Put",
    "PutResult",
    "Range",
    "RangeResult",
    "ResizeHistory",
    "Target",
    "Txn",
    "TxnResult",
    "WatchStream",
    "prefix_end",
]
__dir__ = __all__.copy
