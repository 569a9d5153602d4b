"""The schema of every message on the wire.

A message is a CBOR map with exactly the keys of its schema, and values of exactly their types. A schema may also have a
rule about several fields. Every correct sender follows these rules, in every supported protocol version.
"""

from __future__ import annotations

from collections.abc import Callable
from string import ascii_lowercase
from typing import Any, NamedTuple

from ..raft import (
    MAX_INDEX,
    MAX_NONCES,
    MAX_TERM,
    NO_LOG,
    NONCE_BYTES,
    AppendReply,
    AppendRequest,
    EntryKind,
    FeatureLevels,
    HeartbeatReply,
    HeartbeatRequest,
    LogId,
    ReadIndexReply,
    ReadIndexRequest,
    RunId,
    TimeoutNowReply,
    TimeoutNowRequest,
    VoteReply,
    VoteRequest,
    name_rule,
)
from ._entries import pack_entries
from ._messages import (
    MAX_DIGEST_BYTES,
    MAX_DIGEST_KIND,
    MAX_DIGESTS,
    MAX_EVENTS,
    MAX_FOLLOWERS,
    MAX_FORWARDED,
    MAX_OUTCOME_BYTES,
    MAX_TIMEOUT_MS,
    DigestAt,
    DigestReply,
    DigestRequest,
    Event,
    FollowerStatus,
    ForwardedOutcome,
    ForwardedProposal,
    IdentifyReply,
    IdentifyRequest,
    OperateReply,
    OperateRequest,
    ProbeReply,
    ProbeRequest,
    ProposeReply,
    ProposeRequest,
    SnapshotChunk,
    SnapshotChunkReply,
    StatusReply,
    StatusRequest,
)

KIB = 1 << 10
MIB = 1 << 20
_MAX_U64 = (1 << 64) - 1
# Nodes, sessions and sequences.
_MAX_ID = (1 << 63) - 1
_MAX_CHUNK = MIB
_MAX_MANIFEST = MIB
_MAX_MEMBERS = 128 * KIB
_MAX_PROPOSAL = 16 * MIB
# `max_payload_bytes` or one larger entry, plus the header and length of each entry.
_MAX_APPEND = 17 * MIB
# The fields around a payload: identities, names, CBOR headers.
_FRAME = 4 * KIB
_WORD_CHARACTERS = ascii_lowercase + "_"


class Field(NamedTuple):
    """The type of one value.

    :param form: describes a valid value, in words that follow "must be".
    :param read: converts a decoded value to the message's; raises :class:`ValueError` if it is invalid.
    :param write: converts the message's value to one that CBOR can encode; None if no conversion is needed.
    """

    form: str
    read: Callable[[Any], Any]
    write: Callable[[Any], Any] | None = None


def _integer(form: str, low: int, high: int) -> Field:
    def read(value: Any) -> int:
        # `type`, not isinstance: True is an int.
        if type(value) is int and low <= value <= high:
            return value
        raise ValueError

    return Field(form, read)


def _sized(form: str, kind: type[bytes] | type[str], *sizes: int, upto: int | None = None) -> Field:
    """Return the type of bytes or text with one of ``sizes`` as length, or with any length up to ``upto``."""

    def read(value: Any) -> Any:
        if type(value) is kind and (len(value) in sizes if upto is None else len(value) <= upto):
            return value
        raise ValueError

    return Field(form, read)


def _word(value: Any) -> str:
    if type(value) is str and len(value) <= 64 and not value.strip(_WORD_CHARACTERS):
        return value
    raise ValueError


def _text(value: Any) -> str:
    # Control characters would let a peer write lines of its own into our log.
    if type(value) is str and len(value) <= 1024 and value.isprintable():
        return value
    raise ValueError


def _kind(value: Any) -> str:
    if len(_text(value)) <= MAX_DIGEST_KIND:
        return str(value)
    raise ValueError


def _name(value: Any) -> str:
    if name_rule(value) is None:
        return str(value)
    raise ValueError


def _address(value: Any) -> str:
    if len(_text(value)) <= 255:
        return str(value)
    raise ValueError


def _nonce(value: Any) -> str:
    if type(value) is str and len(value) == 2 * NONCE_BYTES and set(value) <= set("0123456789abcdef"):
        return value
    raise ValueError


def _boolean(value: Any) -> bool:
    if type(value) is bool:
        return value
    raise ValueError


def _log_id(value: Any) -> LogId:
    if type(value) is list and len(value) == 2:
        term, index = value
        if type(term) is int and type(index) is int:
            if 0 < term <= MAX_TERM and 0 < index <= MAX_INDEX:
                return LogId(term, index)
            if term == 0 == index:
                return NO_LOG
            if term == 0 and index == 1:  # the initial configuration, which no leader wrote
                return LogId(0, 1)
    raise ValueError


def _levels(value: Any) -> FeatureLevels:
    if type(value) is list and len(value) == 2:
        first, second = value
        if type(first) is int and type(second) is int and 0 < first < 1 << 31 and 0 < second < 1 << 31:
            return FeatureLevels(first, second)
    raise ValueError


def _run_id(value: Any) -> RunId:
    if type(value) is list and len(value) == 2:
        return RunId(U64.read(value[0]), NONCES.read(value[1]))
    raise ValueError


def _one_of(*choices: str) -> Field:
    def read(value: Any) -> str:
        if type(value) is str and value in choices:
            return value
        raise ValueError

    return Field("one of " + ", ".join(choices), read)


ID = _integer("an integer from 1 to 2^63-1", 1, _MAX_ID)
OPTIONAL_ID = _integer("an integer from 0 to 2^63-1", 0, _MAX_ID)
U64 = _integer("an integer from 0 to 2^64-1", 0, _MAX_U64)
WORD = Field("at most 64 of the characters a-z and _", _word)
TEXT = Field("at most 1024 printable characters", _text)
INCARNATION = _sized("16 bytes", bytes, 16)
NONCES = _sized(
    f"at most {MAX_NONCES} ids of {NONCE_BYTES} bytes each",
    bytes,
    *(NONCE_BYTES * ids for ids in range(MAX_NONCES + 1)),
)
NONCE = Field(f"{2 * NONCE_BYTES} hexadecimal digits", _nonce)
_RUN_ID = Field(f"a list of a count and {NONCES.form}", _run_id)
_SCHEMA_ID = _sized("8 bytes, or none", bytes, 0, 8)
CLUSTER_ID = _sized("16 bytes, or none", bytes, 0, 16)
_TERM = _integer("an integer from 1 to 2^62-1", 1, MAX_TERM)
_TERM_OR_0 = _integer("an integer from 0 to 2^62-1", 0, MAX_TERM)
_INDEX = _integer("an integer from 0 to 2^62-1", 0, MAX_INDEX)
_BOOL = Field("true or false", _boolean)
_LOG_ID = Field("a list of term and index, each from 1 to 2^62-1, or 0 and 0, or 0 and 1", _log_id)
_LEVELS = Field("a list of two integers from 1 to 2^31-1", _levels)
_MEMBERS = _sized(f"at most {_MAX_MEMBERS} bytes", bytes, upto=_MAX_MEMBERS)
_PAYLOAD = _sized(f"at most {_MAX_PROPOSAL} bytes", bytes, upto=_MAX_PROPOSAL)
_RESULT = _sized(f"at most {MAX_OUTCOME_BYTES} bytes", bytes, upto=MAX_OUTCOME_BYTES)
_KIND = _integer(f"an integer from 0 to {max(EntryKind)}", 0, max(EntryKind))
_TIMEOUT = _integer(f"an integer from 1 to {MAX_TIMEOUT_MS}", 1, MAX_TIMEOUT_MS)
_NAME = Field("1 to 100 letters, digits and . _ ~ -", _name)
_ADDRESS = Field("at most 255 printable characters", _address)
_KIND_OF_DIGEST = Field(f"at most {MAX_DIGEST_KIND} printable characters", _kind)
_DIGEST = _sized(f"at most {MAX_DIGEST_BYTES} bytes", bytes, upto=MAX_DIGEST_BYTES)
_PACKED = _sized("a byte string of packed entries", bytes, upto=1 << 32)._replace(write=pack_entries)


def _rows(what: str, row: Callable[..., Any], least: int, most: int, **columns: Field) -> Field:
    """Return the type of a list of ``least`` to ``most`` rows, each a list with one value for each column."""

    readers = [column.read for column in columns.values()]

    def read(value: Any) -> Any:
        if type(value) is not list or not least <= len(value) <= most:
            raise ValueError
        return tuple([read_row(each) for each in value])

    def read_row(values: Any) -> Any:
        if type(values) is not list or len(values) != len(readers):
            raise ValueError
        return row(*[read(value) for read, value in zip(readers, values, strict=True)])

    *names, last = columns
    form = f"a list of {least} to {most} {what}, each a list of {', '.join(names)} and {last}"
    return Field(form, read)


PROPOSAL_COLUMNS = {
    "payload": _PAYLOAD,
    "kind": _KIND,
    "session": OPTIONAL_ID,
    "sequence": OPTIONAL_ID,
    "timeout_ms": _TIMEOUT,
    "frees": _BOOL,
}
OUTCOME_COLUMNS = {"error": WORD, "payload": _RESULT, "index": _INDEX}


class MessageSchema(NamedTuple):
    """The schema of one message.

    :param fields: names and types, in the order of the message class.
    :param rule: checks several fields together; returns the field that is wrong and the rule that it breaks, or None.
    """

    name: str
    message: type
    fields: tuple[tuple[str, Field], ...]
    rule: Callable[[Any], tuple[str, str] | None] = lambda _message: None


class Endpoint(NamedTuple):
    """One RPC.

    :param name: its name, over HTTP the last segment of the path.
    :param lane: the traffic class. RPCs in the same lane share connections.
    :param request_limit, reply_limit: maximum size of an encoded request or reply in bytes.
    """

    name: str
    lane: str
    request: MessageSchema
    reply: MessageSchema
    request_limit: int
    reply_limit: int


def _schema(
    message: type, rule: Callable[[Any], tuple[str, str] | None] = lambda _message: None, **fields: Field
) -> MessageSchema:
    name = "".join("_" + c.lower() if c.isupper() else c for c in message.__name__).lstrip("_")
    slots = tuple(getattr(message, "__slots__", ()))
    if tuple(fields) != slots:
        raise TypeError(f"the schema of {name} has the fields {tuple(fields)}, the message has {slots}")
    return MessageSchema(name, message, tuple(fields.items()), rule)


def _last_term(message: Any) -> tuple[str, str] | None:
    return ("last", "must not be of a later term than the message") if message.last.term > message.term else None


def _prev_term(message: AppendRequest) -> tuple[str, str] | None:
    return ("prev", "must not be of a later term than the message") if message.prev.term > message.term else None


def _match(message: AppendReply) -> tuple[str, str] | None:
    return ("match", "must be 0 without success") if message.match and not message.success else None


def _chunk(message: SnapshotChunk) -> tuple[str, str] | None:
    if message.last == NO_LOG:
        return "last", "must not be the start of the log"
    if message.manifest and (message.data or message.part or message.offset):
        return "manifest", "must come alone, before the data"
    return _last_term(message)


def _oldest(message: ProposeRequest | OperateRequest) -> tuple[str, str] | None:
    return ("oldest", "must not be after the message's own number") if message.oldest > message.number else None


def _outcomes(message: ProposeReply) -> tuple[str, str] | None:
    if sum(len(outcome.payload) for outcome in message.outcomes) > MAX_OUTCOME_BYTES:
        return "outcomes", f"must have at most {MAX_OUTCOME_BYTES} bytes of payload together"
    return None


def _digests(message: DigestReply) -> tuple[str, str] | None:
    return ("digests", "must be empty without a kind") if message.digests and not message.kind else None


_ROLE = _one_of("learner", "follower", "pre-candidate", "candidate", "leader")
_LEVEL = _one_of("info", "warn", "error", "critical")
_PROGRESS = _one_of("probe", "replicate", "snapshot")
_STATUS = _one_of("continue", "busy", "installed", "restart", "stale", "full")

_ENDPOINTS = (
    Endpoint(
        "vote",
        "control",
        _schema(VoteRequest, _last_term, term=_TERM, last=_LOG_ID, campaign=U64, pre_vote=_BOOL, transfer=_BOOL),
        _schema(VoteReply, term=_TERM_OR_0, campaign=U64, pre_vote=_BOOL, granted=_BOOL),
        _FRAME,
        _FRAME,
    ),
    Endpoint(
        "heartbeat",
        "control",
        _schema(HeartbeatRequest, term=_TERM, commit=_INDEX, round=U64, distrusted=_BOOL),
        _schema(
            HeartbeatReply,
            term=_TERM_OR_0,
            round=U64,
            last_index=_INDEX,
            commit=_INDEX,
            full=_BOOL,
            levels=_LEVELS,
            writing=_BOOL,
            schema_id=_SCHEMA_ID,
        ),
        _FRAME,
        _FRAME,
    ),
    Endpoint(
        "append",
        "append",
        _schema(
            AppendRequest,
            _prev_term,
            term=_TERM,
            stream=U64,
            seq=U64,
            prev=_LOG_ID,
            entries=_PACKED,
            commit=_INDEX,
            reserve=_BOOL,
        ),
        _schema(
            AppendReply,
            _match,
            term=_TERM_OR_0,
            stream=U64,
            seq=U64,
            success=_BOOL,
            match=_INDEX,
            conflict=_LOG_ID,
            last_index=_INDEX,
            full=_BOOL,
        ),
        _MAX_APPEND,
        _FRAME,
    ),
    Endpoint(
        "snapshot",
        "snapshot",
        _schema(
            SnapshotChunk,
            _chunk,
            term=_TERM,
            last=_LOG_ID,
            digest=_sized("32 bytes", bytes, 32),
            manifest=_sized(f"at most {_MAX_MANIFEST} bytes", bytes, upto=_MAX_MANIFEST),
            part=_INDEX,
            offset=_INDEX,
            data=_sized(f"at most {_MAX_CHUNK} bytes", bytes, upto=_MAX_CHUNK),
            done=_BOOL,
            needed=_BOOL,
        ),
        _schema(SnapshotChunkReply, term=_TERM_OR_0, status=_STATUS, part=_INDEX, offset=_INDEX),
        max(_MAX_CHUNK, _MAX_MANIFEST) + _FRAME,
        _FRAME,
    ),
    Endpoint(
        "timeout-now",
        "control",
        _schema(TimeoutNowRequest, term=_TERM),
        _schema(TimeoutNowReply, term=_TERM_OR_0),
        _FRAME,
        _FRAME,
    ),
    Endpoint(
        "read-index",
        "control",
        _schema(ReadIndexRequest, term=_TERM_OR_0, context=U64, last_index=_INDEX, lazy=_BOOL),
        _schema(ReadIndexReply, term=_TERM_OR_0, context=U64, index=_INDEX),
        _FRAME,
        _FRAME,
    ),
    Endpoint(
        "propose",
        "forward",
        _schema(
            ProposeRequest,
            _oldest,
            term=_TERM,
            oldest=U64,
            number=U64,
            proposals=_rows("proposals", ForwardedProposal, 1, MAX_FORWARDED, **PROPOSAL_COLUMNS),
        ),
        _schema(
            ProposeReply, _outcomes, outcomes=_rows("outcomes", ForwardedOutcome, 1, MAX_FORWARDED, **OUTCOME_COLUMNS)
        ),
        # One MiB is more than enough for the CBOR headers of a full batch.
        _MAX_PROPOSAL + MIB,
        MAX_OUTCOME_BYTES + MIB,
    ),
    Endpoint(
        "operate",
        "forward",
        _schema(
            OperateRequest,
            _oldest,
            term=_TERM,
            oldest=U64,
            number=U64,
            operation=WORD,
            arguments=_sized(f"at most {_MAX_MEMBERS} bytes", bytes, upto=_MAX_MEMBERS),
            timeout_ms=_TIMEOUT,
        ),
        _schema(OperateReply, error=WORD, payload=_sized(f"at most {MIB} bytes", bytes, upto=MIB)),
        _MAX_MEMBERS + _FRAME,
        MIB + _FRAME,
    ),
    Endpoint(
        "identify",
        "control",
        _schema(IdentifyRequest, members=_MEMBERS),
        _schema(
            IdentifyReply,
            node_id=ID,
            incarnation=INCARNATION,
            cluster_id=CLUSTER_ID,
            members=_MEMBERS,
            membership=_MEMBERS,
            leader_id=OPTIONAL_ID,
            name=_NAME,
            peer_address=_ADDRESS,
            client_address=_ADDRESS,
            levels=_LEVELS,
            run_id=_RUN_ID,
            cluster_name_digest=_sized("32 bytes", bytes, 32),
            schema_id=_SCHEMA_ID,
        ),
        _MAX_MEMBERS + _FRAME,
        2 * _MAX_MEMBERS + _FRAME,
    ),
    Endpoint(
        "digest",
        "control",
        _schema(DigestRequest),
        _schema(
            DigestReply,
            _digests,
            kind=_KIND_OF_DIGEST,
            digests=_rows("digests", DigestAt, 0, MAX_DIGESTS, index=_INDEX, digest=_DIGEST),
            applied=_INDEX,
        ),
        _FRAME,
        # 12 bytes for the index and the CBOR headers of each digest.
        MAX_DIGESTS * (MAX_DIGEST_BYTES + 12) + _FRAME,
    ),
    Endpoint(
        "status",
        "control",
        _schema(StatusRequest, since_ms=U64),
        _schema(
            StatusReply,
            role=_ROLE,
            term=_TERM_OR_0,
            leader_id=OPTIONAL_ID,
            purged=_INDEX,
            snapshot=_INDEX,
            last_applied=_INDEX,
            commit_index=_INDEX,
            last=_INDEX,
            problem=TEXT,
            full=_BOOL,
            free_bytes=U64,
            needed_bytes=U64,
            writes=U64,
            write_us=U64,
            stall_ms=U64,
            followers=_rows(
                "followers", FollowerStatus, 0, MAX_FOLLOWERS, node_id=ID, match_index=_INDEX, state=_PROGRESS
            ),
            events=_rows("events", Event, 0, MAX_EVENTS, at_ms=U64, level=_LEVEL, text=TEXT),
            application_version=U64,
        ),
        _FRAME,
        # A character has up to 4 bytes.
        MAX_EVENTS * (4 * 1024 + 32) + MAX_FOLLOWERS * 32 + 2 * _FRAME,
    ),
    Endpoint("probe", "probe", _schema(ProbeRequest), _schema(ProbeReply, leads=_BOOL), _FRAME, _FRAME),
)

ENDPOINTS = {endpoint.name: endpoint for endpoint in _ENDPOINTS}
"""Every RPC by name."""

ENDPOINT_OF = {endpoint.request.message: endpoint for endpoint in _ENDPOINTS}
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
