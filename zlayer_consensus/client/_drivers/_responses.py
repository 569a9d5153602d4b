"""Responses from a node, and the errors in them. Any response may also come from a proxy, or from another server."""

from __future__ import annotations

import json
import struct
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import cache
from typing import Any, Final, TypeAlias, TypeVar, get_type_hints

import attrs
import msgspec

from ..._calls.protocol import Reply, decode_error
from ...errors import ConsensusError, NotLeader, RequestRefused, error_classes

NOT_A_NODE: Final = "the response was not from a node"
MALFORMED: Final = (ValueError, LookupError, TypeError, AttributeError, OverflowError, RecursionError, struct.error)
"""The exceptions that a parser may raise if the data does not have the form that it expects."""

_T = TypeVar("_T")
Parse: TypeAlias = Callable[["Response"], _T]
"""Returns what a successful response says. If it raises one of :data:`MALFORMED`, the response was not from a node."""

_KINDS: Final[dict[str, Any]] = {**{kind.code: kind for kind in error_classes()}, "no_leader": NotLeader}
_CALL_HEADERS: Final = {b"retry-after": b"1"}


def json_as(kind: type[_T]) -> Parse[_T]:
    """Return the function that parses a body of JSON with this type."""
    return lambda response: msgspec.json.decode(response.body, type=kind)


def json_field(name: str, kind: type[_T]) -> Parse[_T]:
    """Like :func:`json_as`, for one field of an object."""
    return lambda response: msgspec.convert(json.loads(response.body)[name], kind)


class _ErrorBody(msgspec.Struct):
    code: str
    message: str
    attributes: dict[str, Any]


@attrs.define
class Response:
    """An HTTP response.

    :param protocol: for a stream, the protocol that receives the body, which is then empty here.
    :param member: the URL that it came from, if the request has named a member.
    :param note: what the client adds to the message of an error.
    """

    status: int
    headers: Mapping[bytes, bytes]
    body: bytes
    protocol: Any = None
    member: str = attrs.field(default="", kw_only=True)
    note: str = attrs.field(default="", kw_only=True)

    def header(self, name: bytes) -> bytes:
        """Return the value of a header, whose name is given in lower case; an empty one if there is none."""
        for key, value in self.headers.items():
            if key.lower() == name:
                return value
        return b""

    @property
    def retry_after(self) -> float:
        """The seconds after which an overloaded node wants the request to be retried."""
        text = self.header(b"retry-after")
        return float(text) if text.isdigit() else 0.0

    def error(self) -> ConsensusError | None:
        """Return the error that the node raised, with its text and attributes; None if this is not from a node."""
        try:
            body = msgspec.convert(self._error_fields(), _ErrorBody)
        except MALFORMED:
            return None
        body.message += self.note

        with suppress(*MALFORMED):  # the code is not that of a class, or the attributes are not those of the class
            error = _construct(body.code, body.attributes)
            error.args = (body.message,)
            return error
        return RequestRefused(body.code, body.message, body.attributes)

    def _error_fields(self) -> Any:
        return json.loads(self.body)


def _construct(code: str, attributes: dict[str, Any]) -> ConsensusError:
    """Return an error, after a check of the attributes that the client works with: texts, and the details."""
    if not all(isinstance(attributes.get(name, ""), str) for name in _texts_of(code)):
        raise TypeError("an attribute is not text")
    if not isinstance(attributes.get("details") or {}, dict):
        raise TypeError("the details are not a mapping")
    error: ConsensusError = _KINDS[code](**attributes)
    return error


@cache
def _texts_of(code: str) -> list[str]:
    """Return the names of those attributes of an error that are strings."""
    return [name for name, hint in get_type_hints(_KINDS[code].__init__).items() if hint is str]


@attrs.define
class CallResponse(Response):
    """The reply to one call of a batch.

    :param parts: the parts of a large result that came before ``body``.
    :param log_index: the index of a command's entry.
    :param node: for a call for live queries, the id of the member that has sent it. A proxy may remove it.
    """

    parts: Sequence[bytes] = ()
    log_index: int = 0
    node: bytes = b""

    @classmethod
    def of(cls, reply: Reply, parts: Sequence[bytes]) -> CallResponse:
        """Return a reply as a response."""
        return cls(reply.status, _CALL_HEADERS, reply.data, None, parts, reply.log_index)

    def _error_fields(self) -> Any:
        return decode_error(self.body)
