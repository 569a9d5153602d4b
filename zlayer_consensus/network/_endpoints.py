"""The RPCs between nodes: the name of each, its messages, its traffic class and its size limits."""

from __future__ import annotations

from typing import NamedTuple

from .. import raft
from . import _messages as messages
from ._interfaces import RpcReply, RpcRequest

_MIB = 1 << 20
_SMALL = 4 << 10
"""Enough for a message without a payload, or for the fields around one: identities, names, CBOR headers."""


class Endpoint(NamedTuple):
    """One RPC.

    :param name: its name, over HTTP the last segment of the path.
    :param lane: the traffic class. RPCs in the same lane share connections.
    :param request, reply: the classes of its messages.
    :param request_limit, reply_limit: maximum size of an encoded request or reply in bytes.
    """

    name: str
    lane: str
    request: type[RpcRequest]
    reply: type[RpcReply]
    request_limit: int = _SMALL
    reply_limit: int = _SMALL

    @property
    def is_forwarded(self) -> bool:
        """Whether a follower sends this RPC to its leader on behalf of a client.

        For that client, a late reply is better than a failure, so transports give these calls more time on a silent
        connection.
        """
        return self.lane in ("forward", "query") or self.name == "read-index"


# A stream identifies an RPC by its position here, so a new one goes at the end.
_ENDPOINTS = (
    Endpoint("vote", "control", raft.VoteRequest, raft.VoteReply),
    Endpoint("heartbeat", "control", raft.HeartbeatRequest, raft.HeartbeatReply),
    # `max_payload_bytes` or one larger entry, plus the header and length of each entry.
    Endpoint("append", "append", raft.AppendRequest, raft.AppendReply, messages.MAX_PROPOSAL_BYTES + _MIB),
    Endpoint(
        "snapshot", "snapshot", messages.SnapshotChunk, messages.SnapshotChunkReply, messages.MAX_CHUNK_BYTES + _SMALL
    ),
    Endpoint("timeout-now", "control", raft.TimeoutNowRequest, raft.TimeoutNowReply),
    Endpoint("read-index", "control", raft.ReadIndexRequest, raft.ReadIndexReply),
    Endpoint(
        "propose",
        "forward",
        messages.ProposeRequest,
        messages.ProposeReply,
        # One MiB is more than enough for the CBOR headers of a full batch.
        request_limit=messages.MAX_PROPOSAL_BYTES + _MIB,
        reply_limit=messages.MAX_OUTCOME_BYTES + _MIB,
    ),
    Endpoint(
        "operate",
        "forward",
        messages.OperateRequest,
        messages.OperateReply,
        request_limit=messages.MAX_MEMBERS_BYTES + _SMALL,
        reply_limit=messages.MAX_RESULT_BYTES + _SMALL,
    ),
    Endpoint(
        "identify",
        "control",
        messages.IdentifyRequest,
        messages.IdentifyReply,
        request_limit=messages.MAX_MEMBERS_BYTES + _SMALL,
        reply_limit=2 * messages.MAX_MEMBERS_BYTES + _SMALL,
    ),
    Endpoint(
        "digest",
        "control",
        messages.DigestRequest,
        messages.DigestReply,
        # 12 bytes for the index and the CBOR headers of each digest.
        reply_limit=messages.MAX_DIGESTS * (messages.MAX_DIGEST_BYTES + 12) + _SMALL,
    ),
    Endpoint(
        "status",
        "control",
        messages.StatusRequest,
        messages.StatusReply,
        # A character has up to 4 bytes.
        reply_limit=messages.MAX_EVENTS * (4 * 1024 + 32) + messages.MAX_STATUS_BYTES + _SMALL,
    ),
    Endpoint("probe", "probe", messages.ProbeRequest, messages.ProbeReply),
    Endpoint(
        "query",
        "query",
        messages.QueryRequest,
        messages.QueryReply,
        request_limit=messages.MAX_PROPOSAL_BYTES + _SMALL,
        reply_limit=messages.MAX_OUTCOME_BYTES + _SMALL,
    ),
    Endpoint(
        "outcomes",
        "forward",
        messages.OutcomesRequest,
        messages.OutcomesReply,
        reply_limit=messages.MAX_OUTCOME_BYTES + _MIB,
    ),
    Endpoint(
        "abandon",
        "query",
        messages.AbandonRequest,
        messages.AbandonReply,
        request_limit=32 * messages.MAX_QUERIES + _SMALL,
    ),
)

ENDPOINTS = {endpoint.name: endpoint for endpoint in _ENDPOINTS}
"""Every RPC by name."""

ENDPOINT_OF = {endpoint.request: endpoint for endpoint in _ENDPOINTS}
"""Every RPC by the class of its request."""

MAX_BODY_BYTES = max(max(endpoint.request_limit, endpoint.reply_limit) for endpoint in _ENDPOINTS)
"""Maximum size of any encoded request, reply or error."""

IDENTIFY = ENDPOINTS["identify"]
"""The only RPC that is allowed before there is a cluster."""


def request_limits() -> dict[str, int]:
    """Return the maximum size of each request in bytes, by the name of the RPC.

    These limits cannot be configured. Every node has to accept whatever another may send; otherwise a single large
    entry could block replication to it permanently.
    """
    return {endpoint.name: endpoint.request_limit for endpoint in _ENDPOINTS}
