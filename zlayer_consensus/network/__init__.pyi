"""The public names. Each is loaded when it is first used."""

from ._codec import (
    PROTOCOL_VERSION as PROTOCOL_VERSION,
    Frame as Frame,
    decode_response as decode_response,
    decode_request as decode_request,
    encode_reply as encode_reply,
    encode_request as encode_request,
)
from ._errors import (
    decode_forwarded_error as decode_forwarded_error,
    encode_error as encode_error,
    encode_forwarded_error as encode_forwarded_error,
)
from ._messages import (
    MAX_DIGEST_BYTES as MAX_DIGEST_BYTES,
    MAX_DIGEST_KIND as MAX_DIGEST_KIND,
    MAX_DIGESTS as MAX_DIGESTS,
    MAX_EVENTS as MAX_EVENTS,
    MAX_STATUS_BYTES as MAX_STATUS_BYTES,
    MAX_FORWARDED as MAX_FORWARDED,
    MAX_OUTCOME_BYTES as MAX_OUTCOME_BYTES,
    MAX_TIMEOUT_MS as MAX_TIMEOUT_MS,
    DigestAt as DigestAt,
    DigestReply as DigestReply,
    DigestRequest as DigestRequest,
    Event as Event,
    ForwardedOutcome as ForwardedOutcome,
    ForwardedProposal as ForwardedProposal,
    IdentifyReply as IdentifyReply,
    IdentifyRequest as IdentifyRequest,
    OperateReply as OperateReply,
    OperateRequest as OperateRequest,
    ProbeReply as ProbeReply,
    ProbeRequest as ProbeRequest,
    ProposeReply as ProposeReply,
    ProposeRequest as ProposeRequest,
    SnapshotChunk as SnapshotChunk,
    SnapshotChunkReply as SnapshotChunkReply,
    StatusReply as StatusReply,
    StatusRequest as StatusRequest,
)
from ._endpoints import (
    MAX_BODY_BYTES as MAX_BODY_BYTES,
    request_limits as request_limits,
)
from .http._client import (
    HttpNetwork as HttpNetwork,
)
from .http._service import (
    raft_service_resource as raft_service_resource,
    raft_site as raft_site,
)
from .http._stream_network import (
    StreamNetwork as StreamNetwork,
)
from .interfaces import (
    Envelope as Envelope,
    INetwork as INetwork,
    IRaftService as IRaftService,
    Progress as Progress,
    RpcReply as RpcReply,
    RpcRequest as RpcRequest,
)
from .stream._frames import (
    Traffic as Traffic,
)
