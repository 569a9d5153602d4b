"""The replicated key-value store, which is the daemon's default application.

An embedding application can use it as well: run :data:`APPLICATION`. Every protocol uses the store through one
:class:`KeyValueService`, which checks rights, proposes commands, and serves reads and watches.
"""

from lazy_loader import attach_stub

__getattr__, _, _ = attach_stub(__name__, __file__)

__all__ = [
    "APPLICATION",
    "TO_THE_END",
    "TYPES",
    "Changes",
    "Compact",
    "Compare",
    "Comparison",
    "Delete",
    "DeleteResult",
    "Election",
    "Event",
    "Grant",
    "KeepAlive",
    "KeyValue",
    "KeyValueClient",
    "KeyValueMachine",
    "KeyValueService",
    "Lease",
    "LeaseResult",
    "LocalClient",
    "Lock",
    "Put",
    "PutResult",
    "Range",
    "RangeResult",
    "ResizeHistory",
    "Revoke",
    "Target",
    "TimeToLive",
    "Txn",
    "TxnResult",
    "Watch",
    "WatchStream",
    "Watcher",
    "decode_result",
    "encode",
    "prefix_end",
]
__dir__ = __all__.copy
