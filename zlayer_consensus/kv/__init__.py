"""The replicated key-value store, which is the daemon's default application.

An embedding application can use it as well: run :data:`APPLICATION`. Every protocol uses the store through one
:class:`KeyValueService`, which checks rights, proposes commands, and serves reads and watches.
"""

from lazy_loader import attach_stub

__getattr__, _, _ = attach_stub(__name__, __file__)

__all__ = [
    "ANYBODY",
    "APPLICATION",
    "TO_THE_END",
    "TYPES",
    "Changes",
    "Client",
    "Compact",
    "Compare",
    "Comparison",
    "Delete",
    "DeleteResult",
    "Event",
    "Grant",
    "KeepAlive",
    "KeyValue",
    "KeyValueMachine",
    "KeyValueService",
    "LeaseResult",
    "Put",
    "PutResult",
    "Range",
    "RangeResult",
    "ResizeHistory",
    "Revoke",
    "Right",
    "Target",
    "TimeToLive",
    "Txn",
    "TxnResult",
    "Watch",
    "Watcher",
    "decode_result",
    "encode",
    "prefix_end",
]
__dir__ = __all__.copy
