"""Errors between nodes.

A refused request gets a status and a CBOR map ``{code, message, attributes}``; the attributes depend on the code. The
error of a forwarded operation is sent inside a normal reply, as its code and its attributes.
"""

from __future__ import annotations

import inspect
from typing import Annotated, Any

from msgspec import Struct

from .._encoding import cbor
from .._encoding.plain import PlainCodec
from .._encoding.refusal_marks import sent_details
from .._encoding.validation import U64, matching, validate
from .._util.node_ids import follows
from ..errors import (
    NO_CLUSTER_YET,
    UNAUTHENTICATED,
    ClusterMismatch,
    ConsensusError,
    DomainError,
    InvalidMessage,
    NodeRemoved,
    OutcomeUnknown,
    PeerRefused,
    PeerUnreachable,
    SenderUnconfirmed,
    TargetMismatch,
    error_classes,
)
from ..raft import NONCE_BYTES, OptionalId
from ._endpoints import request_limits
from ._interfaces import Envelope
from ._messages import Text, Word

MAX_ERROR_BYTES = 16 << 10
"""Maximum number of bytes that a caller reads of an error's body."""

_MAX_TEXT = 1000
_NO_TEXT = "no reason given, perhaps this is not the peer address of a node"
_PARAMETERS = {
    kind: inspect.signature(kind).parameters for kind in error_classes() if kind.travels or kind.peer_status is not None
}
"""The attributes of each error that can be sent to another node."""


class UnprovenReply(PeerUnreachable):
    """A reply is discarded, because it lacks a valid proof of the members' token. The request may have taken effect."""


# The refusal of a request


class _ErrorBody(Struct, forbid_unknown_fields=True):
    code: Word
    message: Text
    attributes: dict[str, Any]


_Nonce = Annotated[str, matching(f"[0-9a-f]{{{2 * NONCE_BYTES}}}")]
_TYPES_BY_NAME: dict[str, Any] = {
    "cause": Text,
    "known_id": _Nonce,
    "nonce": _Nonce,
    "node_id": OptionalId,
    "refusal": Word,
}
_TYPES_BY_ANNOTATION: dict[str, Any] = {"int": U64, "str": Text}


def _attribute_types(kind: type[ConsensusError]) -> dict[str, Any]:
    """Return the type that each attribute of an error must have on the wire."""
    types = {}
    for name, parameter in _PARAMETERS[kind].items():
        if name in _TYPES_BY_NAME:
            types[name] = _TYPES_BY_NAME[name]
        else:
            types[name] = _TYPES_BY_ANNOTATION[parameter.annotation]
    return types


_REFUSALS = {kind: _attribute_types(kind) for kind in _PARAMETERS if kind.peer_status is not None}
"""The errors with which a node can refuse a request, and the types of their attributes."""
_REFUSAL_BY_CODE = {kind.code: kind for kind in _REFUSALS}


def encode_error(error: BaseException) -> tuple[int, bytes]:
    """Return the status and the body that report ``error`` to the caller.

    An error without a ``peer_status`` is reported as an internal error (status 500), without its text.
    """
    if isinstance(error, ConsensusError) and error.peer_status is not None:
        for kind in type(error).__mro__:  # a subclass is sent as its nearest base class that the peer knows
            if kind in _REFUSALS:
                attributes = error.attributes()
                plain = {name: _clean(attributes[name]) for name in _REFUSALS[kind]}
                return error.peer_status, error_body(kind.code, str(error), plain)
    return 500, error_body("internal", "an internal error; the node's log has it")


def error_body(code: str, message: str, attributes: dict[str, Any] | None = None) -> bytes:
    """Return the body of an error."""
    return cbor.dumps({"code": code, "message": _clean(message), "attributes": attributes or {}})


def _clean(value: Any) -> Any:
    """Truncate text and replace unprintable characters, as :data:`Text` requires."""
    if not isinstance(value, str):
        return value
    text = value[:_MAX_TEXT]
    if text.isprintable():
        return text
    return "".join(each if each.isprintable() else "\N{REPLACEMENT CHARACTER}" for each in text)


def decode_error(status: int, body: bytes, address: str, envelope: Envelope) -> ConsensusError:
    """Return the error for a response whose status is not 200.

    Only a body in exactly the expected format is trusted to come from the peer's node: a proxy's 503 does not say
    whether the request was executed, and a forged 410 would take this node out of service.

    :param envelope: the envelope of the request.
    """
    code, _, attributes = _parse(body)
    refusal = _decode_refusal(status, code, attributes, envelope)
    if refusal is not None:
        return refusal
    return error_of_status(status, body, address)


def error_of_status(status: int, body: bytes, address: str) -> ConsensusError:
    """Return the error for a response that need not come from the peer's node. It only fails the one call."""
    code, message, _ = _parse(body)
    if status == 413 and not code:
        largest = max(request_limits().values())
        message = f"a proxy in front of it limits the size of requests, and has to allow {largest >> 20} MiB"
    reason = f"{address} responded with {status}: {message}"

    if code == UNAUTHENTICATED:
        return PeerRefused(reason, code)
    if status in (400, 404, 405, 411, 412, 413, 415, 417, 426, 431):
        return InvalidMessage(reason)
    if status in (401, 403, 407, 421):
        return PeerRefused(reason)
    return PeerUnreachable(address, f"it responded with {status}: {message}", sent=True)


def _decode_refusal(status: int, code: str, attributes: dict[str, Any], envelope: Envelope) -> ConsensusError | None:
    """Return the error with which a node has refused a request, or None unless everything matches such an error."""
    kind = _REFUSAL_BY_CODE.get(code)
    if kind is None or kind.peer_status != status:
        return None
    types = _REFUSALS[kind]
    if types.keys() != attributes.keys():
        return None

    try:
        arguments = {name: _decode_attribute(name, attributes[name], hint) for name, hint in types.items()}
        error = kind(**arguments)
    except ValueError:
        return None

    if isinstance(error, NodeRemoved) and error.node_id != envelope.sender_id:
        return None
    return error


def _parse(body: bytes) -> tuple[str, str, dict[str, Any]]:
    """Return the code, message and attributes in an error's body. The code is empty if the body is malformed."""
    try:
        error = validate(cbor.loads(body, max_items=cbor.FEW_ITEMS), _ErrorBody)
    except ValueError:
        return "", _NO_TEXT, {}
    return error.code, error.message, error.attributes


def _decode_attribute(name: str, value: object, hint: Any) -> object:
    if name != "cause":
        return validate(value, hint)
    if value is None:
        return None
    return ConsensusError(validate(value, hint))


# The error of a forwarded operation

_ATTRIBUTE_CODEC = PlainCodec("error", max_items=cbor.MANY_ITEMS)
_FORWARDABLE = {kind.code: kind for kind in error_classes() if kind.travels}


def encode_forwarded_error(error: ConsensusError) -> tuple[str, bytes]:
    """Return the code and the encoded attributes of the error that a forwarded operation ended with.

    :param error: an error whose class has ``travels`` set. An application's subclass arrives as its base class.
    :raises ConversionError: if an attribute is not a plain value.
    """
    kind = next(kind for kind in type(error).__mro__ if kind in _PARAMETERS)
    attributes = error.attributes()
    if isinstance(error, DomainError):
        attributes["details"] = sent_details(error)
    return kind.code, _ATTRIBUTE_CODEC.encode({name: attributes[name] for name in _PARAMETERS[kind]})


def decode_forwarded_error(code: str, payload: bytes) -> ConsensusError:
    """Return the error that :func:`encode_forwarded_error` was given, or an unknown outcome if it cannot be read."""
    kind = _FORWARDABLE.get(code)
    if kind is None:
        return OutcomeUnknown(f"the leader replied with the error {code!r}")
    try:
        return kind(**_ATTRIBUTE_CODEC.decode(payload))
    except (ValueError, TypeError) as error:
        return OutcomeUnknown(f"the leader replied with an error that cannot be read ({error})")


def is_routine(error: Exception) -> bool:
    """Return whether a refusal is normal while a member starts or gets a new id.

    A transport does not log these. If such a refusal persists, one of the two nodes logs that.
    """
    if isinstance(error, ClusterMismatch):
        return error.expected == NO_CLUSTER_YET
    if isinstance(error, TargetMismatch):
        return follows(error.found, error.expected) or follows(error.expected, error.found)
    return isinstance(error, SenderUnconfirmed)
