"""A client for clusters that run the key-value store: :class:`ConsensusClient`. It talks to nodes over HTTP.

``_client``
    the client, with a method for each request.
``_members``
    finds the leader, chooses the member for each request, and retries.
``_sessions``
    numbers the writes, so that none is applied twice.
``_caller``
    connections, and a single request to a single node.
``_responses``
    responses, and the errors in them.
``_types``
    the types of arguments and results.
"""

from ..tls import ClientTls
from ._client import ConsensusClient
from ._types import (
    Compare,
    Delete,
    Deleted,
    Get,
    KeyValue,
    LogPosition,
    Member,
    Membership,
    Page,
    Peer,
    Put,
    Status,
    TxnResult,
    Written,
)

__all__ = [
    "ClientTls",
    "Compare",
    "ConsensusClient",
    "Delete",
    "Deleted",
    "Get",
    "KeyValue",
    "LogPosition",
    "Member",
    "Membership",
    "Page",
    "Peer",
    "Put",
    "Status",
    "TxnResult",
    "Written",
]
