"""The wire codec: encodes envelopes and messages as CBOR, and decodes them strictly.

A body is one map with the keys ``protocol``, ``cluster``, ``from``, ``to``, ``rpc``, ``type`` and ``body``. A reply
repeats ``rpc`` and swaps ``from`` and ``to``, so the caller can detect a reply that belongs to another request.
"""

from __future__ import annotations

from typing import Any, NamedTuple

from .._encoding import _cbor
from ..errors import InvalidMessage, PeerUnreachable
from ..raft import AppendRequest, RunId
from ._entries import unpack_entries
from ._errors import decode_error
from ._schema import (
    CLUSTER_ID,
    ENDPOINT_OF,
    ENDPOINTS,
    ID,
    IDENTIFY,
    INCARNATION,
    NONCES,
    OPTIONAL_ID,
    U64,
    Endpoint,
    Field,
    MessageSchema,
)
from .interfaces import Envelope, RpcReply, RpcRequest

PROTOCOL_VERSION = 1
"""The version used with a peer whose version is not known yet."""

SUPPORTED_VERSIONS = range(1, 2)
"""The versions that this node supports. Rolling upgrades need the previous release's version to be included."""

_MAX_ITEMS = 2048
"""Maximum number of values in a body. A full batch of forwarded proposals has 1829."""

_KEYS = frozenset({"protocol", "cluster", "from", "to", "rpc", "type", "body"})


class Frame(NamedTuple):
    """A decoded body.

    :param version: its protocol version. The reply has the same one.
    :param rpc: the caller's number for this call. The reply repeats it.
    :param envelope: the sender and the target. A reply has the envelope of its request.
    """

    version: int
    envelope: Envelope
    rpc: int
    message: Any


def encode_request(
    envelope: Envelope, request: RpcRequest, rpc: int = 0, version: int = PROTOCOL_VERSION
) -> tuple[str, bytes]:
    """Return the name of the RPC that takes ``request``, and the body: at most :data:`MAX_BODY_BYTES`.

    :param rpc: a number that the reply repeats. It matches replies to requests when several calls share a connection.
    """
    endpoint = ENDPOINT_OF[type(request)]
    return endpoint.name, _encode(endpoint.request, envelope, request, rpc, version)


def encode_reply(
    envelope: Envelope, reply: RpcReply, rpc: int = 0, version: int = PROTOCOL_VERSION
) -> tuple[str, bytes]:
    """Return the name of the RPC that ``reply`` belongs to, and the body: at most :data:`MAX_BODY_BYTES`.

    :param envelope, rpc, version: those of the request.
    """
    endpoint = _ENDPOINT_OF_REPLY[type(reply)]
    return endpoint.name, _encode(endpoint.reply, envelope, reply, rpc, version)


def decode_request(name: str, body: bytes, version: int = PROTOCOL_VERSION) -> Frame:
    """Decode the body of a request.

    :param name: the name of the RPC, as :func:`encode_request` returned it.
    :param version: the protocol version that the body must have.
    :raises InvalidMessage: if there is no such RPC, or the body is not one request of that RPC; names the field.
    """
    endpoint = ENDPOINTS.get(name)
    if endpoint is None:
        raise InvalidMessage("there is no such RPC")
    schema = endpoint.request
    plain = _frame(schema, body, version)
    sender, target = _end(schema, plain, "from"), _end(schema, plain, "to")
    cluster_id = _read(schema.name, "cluster", CLUSTER_ID, plain["cluster"])
    envelope = Envelope(cluster_id, *sender[:2], *target[:2], sender[2], target[2])
    _check_envelope(endpoint, envelope)
    message = _message(schema, plain["body"])
    return Frame(version, envelope, plain["rpc"], message)


def decode_reply(
    name: str,
    body: bytes,
    version: int = PROTOCOL_VERSION,
    envelope: Envelope | None = None,
    rpc: int | None = None,
) -> Frame:
    """Decode the body of a reply.

    :param name, version: those of the request.
    :param envelope, rpc: those of the request, to check that the reply belongs to it; None skips the check.
    :raises InvalidMessage: if the body is not the reply to that request; names the field.
    """
    schema = ENDPOINTS[name].reply
    plain = _frame(schema, body, version)
    sender, target = _end(schema, plain, "to"), _end(schema, plain, "from")
    cluster_id = _read(schema.name, "cluster", CLUSTER_ID, plain["cluster"])
    found = Envelope(cluster_id, *sender[:2], *target[:2], sender[2], target[2])
    if envelope is not None and found != envelope:
        raise InvalidMessage(f"{schema.name}: it belongs to a request of other nodes or another cluster")
    if rpc is not None and plain["rpc"] != rpc:
        raise InvalidMessage(f"{schema.name}.rpc: it belongs to request {plain['rpc']} instead of {rpc}")
    return Frame(version, found, plain["rpc"], _message(schema, plain["body"]))


def decode_response(
    name: str,
    status: int,
    body: bytes,
    *,
    address: str,
    envelope: Envelope,
    rpc: int = 0,
    version: int = PROTOCOL_VERSION,
) -> RpcReply:
    """Return the reply in a peer's response, or raise the error that :meth:`INetwork.call` has to fail with.

    :param name, envelope, rpc, version: those of the request.
    :param status, body: 200 and an encoded reply, or what :func:`encode_error` returned.
    :param address: the peer's address, for error messages.
    """
    if status != 200:
        raise decode_error(status, body, address, envelope)
    try:
        reply: RpcReply = decode_reply(name, body, version, envelope, rpc).message
    except InvalidMessage as error:
        # InvalidMessage would mean that the peer refused the request, but the peer may have executed it.
        raise PeerUnreachable(address, f"the reply is invalid: {error.detail}", sent=True) from None
    return reply


_ENDPOINT_OF_REPLY = {endpoint.reply.message: endpoint for endpoint in ENDPOINTS.values()}
_REPLIES = frozenset(endpoint.reply.name for endpoint in ENDPOINTS.values())


def _encode(schema: MessageSchema, envelope: Envelope, message: Any, rpc: int, version: int) -> bytes:
    sender = [envelope.sender_id, envelope.sender_incarnation, *envelope.sender_run_id]
    target = [envelope.target_id, envelope.target_incarnation, *envelope.target_run_id]
    if schema.name in _REPLIES:
        sender, target = target, sender
    fields = {
        key: getattr(message, key) if field.write is None else field.write(getattr(message, key))
        for key, field in schema.fields
    }
    plain = {
        "protocol": version,
        "cluster": envelope.cluster_id,
        "from": sender,
        "to": target,
        "rpc": rpc,
        "type": schema.name,
        "body": fields,
    }
    return _cbor.dumps(plain, canonical=False)


def _frame(schema: MessageSchema, body: bytes, version: int) -> dict[str, Any]:
    """Decode the outer map and check the fields that requests and replies have in common."""
    try:
        plain = _cbor.loads(body, max_items=_MAX_ITEMS, schema=True)
    except _cbor.CborError as error:
        raise InvalidMessage(f"{schema.name}: {error}") from error
    _check_keys(schema.name, plain, _KEYS)
    if type(plain["protocol"]) is not int or plain["protocol"] != version:
        raise InvalidMessage(f"{schema.name}.protocol: must be {version}")
    if plain["type"] != schema.name:
        raise InvalidMessage(f"{schema.name}.type: must be {schema.name!r}")
    _read(schema.name, "rpc", U64, plain["rpc"])
    return plain  # type: ignore[no-any-return]


def _check_keys(name: str, plain: Any, keys: frozenset[str] | set[str]) -> None:
    if type(plain) is not dict:
        raise InvalidMessage(f"{name}: must be a map")
    if plain.keys() != keys:
        missing = sorted(keys - plain.keys())
        if missing:
            raise InvalidMessage(f"{name}.{missing[0]}: is missing")
        # Leave out the key names, so that a peer cannot write arbitrary text to our log.
        raise InvalidMessage(f"{name}: has {len(plain.keys() - keys)} unknown keys")


def _end(schema: MessageSchema, plain: dict[str, Any], key: str) -> tuple[int, bytes, RunId]:
    end = plain[key]
    if type(end) is not list or len(end) != 4:
        raise InvalidMessage(f"{schema.name}.{key}: must be a list of id, incarnation, start count and run ids")
    return (
        _read(schema.name, f"{key} id", OPTIONAL_ID, end[0]),
        _read(schema.name, f"{key} incarnation", CLUSTER_ID, end[1]),
        RunId(
            _read(schema.name, f"{key} start count", U64, end[2]), _read(schema.name, f"{key} run ids", NONCES, end[3])
        ),
    )


def _check_envelope(endpoint: Endpoint, envelope: Envelope) -> None:
    """Refuse an envelope that lacks an identity, and a node that calls itself (A-08)."""
    name = endpoint.request.name
    _read(name, "from id", ID, envelope.sender_id)
    _read(name, "from incarnation", INCARNATION, envelope.sender_incarnation)
    if not envelope.sender_run_id.ids:
        raise InvalidMessage(f"{name}.from run ids: must not be empty")
    if endpoint is IDENTIFY:
        return
    if not envelope.cluster_id:
        raise InvalidMessage(f"{name}.cluster: must be 16 bytes")
    _read(name, "to id", ID, envelope.target_id)
    _read(name, "to incarnation", INCARNATION, envelope.target_incarnation)
    if envelope.sender_id == envelope.target_id:
        raise InvalidMessage(f"{name}.from id: must not be the id of the target")


def _read(name: str, key: str, field: Field, value: Any) -> Any:
    try:
        return field.read(value)
    except ValueError as error:
        raise InvalidMessage(f"{name}.{key}: must be {field.form}") from error


def _message(schema: MessageSchema, plain: Any) -> Any:
    """Build the message from the inner map."""
    name = schema.name
    _check_keys(name, plain, {key for key, _ in schema.fields})
    values = [_read(name, key, field, plain[key]) for key, field in schema.fields]
    if schema.message is AppendRequest:
        term, _stream, _seq, prev, packed, *_ = values
        try:
            values[4] = unpack_entries(packed, prev, term)
        except ValueError as error:
            raise InvalidMessage(f"{name}.entries: {error}") from error
    message = schema.message(*values)
    broken = schema.rule(message)
    if broken is not None:
        raise InvalidMessage(f"{name}.{broken[0]}: {broken[1]}")
    return message
