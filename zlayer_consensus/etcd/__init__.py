"""The JSON form of etcd's v3 protocol: requests, responses and errors.

This package only translates between JSON and the types of :mod:`zlayer_consensus.kv`. It decides nothing, and does no
I/O. It is not public.
"""

from ._errors import EtcdError, translate_error
from ._requests import (
    MAX_JSON_VALUES,
    WatchRequest,
    parse_authenticate,
    parse_compaction,
    parse_delete,
    parse_empty,
    parse_grant,
    parse_history,
    parse_keep_alive,
    parse_put,
    parse_range,
    parse_revoke,
    parse_time_to_live,
    parse_txn,
    parse_watch,
)
from ._responses import CLUSTER_VERSION, SERVER_VERSION, Encoder

__all__ = [
    "CLUSTER_VERSION",
    "MAX_JSON_VALUES",
    "SERVER_VERSION",
    "Encoder",
    "EtcdError",
    "WatchRequest",
    "parse_authenticate",
    "parse_compaction",
    "parse_delete",
    "parse_empty",
    "parse_grant",
    "parse_history",
    "parse_keep_alive",
    "parse_put",
    "parse_range",
    "parse_revoke",
    "parse_time_to_live",
    "parse_txn",
    "parse_watch",
    "translate_error",
]
