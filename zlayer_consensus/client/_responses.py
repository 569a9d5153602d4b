"""Responses from a node, and the errors in them."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from typing import Any, Final

import attrs

from .._encoding.calls import Reply, decode_error
from ..errors import ConsensusError, NotLeader, RequestRefused, error_classes

_KINDS: Final = {**{kind.code: kind for kind in error_classes()}, "no_leader": NotLeader}
_CALL_HEADERS: Final = {b"retry-after": b"1"}


@attrs.define
class Response:
    """An HTTP response.

    :param protocol: for a stream, the protocol that receives the body, which is then empty here.
    """

    status: int
    headers: Mapping[bytes, bytes]
    body: bytes
    protocol: Any = None

    @property
    def json(self) -> Any:
        """The body as JSON.

        :raises ValueError: if it is something else.
        """
        return json.loads(self.body)

    def header(self, name: bytes) -> bytes:
        """Return the value of a header, whose name is given in lower case; an empty one if there is none."""
        for each, value in self.headers.items():
            if each.lower() == name:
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
            body = self._error_fields()
            code, message, attributes = body["code"], str(body["message"]), dict(body["attributes"])
        except (ValueError, KeyError, TypeError, RecursionError):
            return None
        kind = _KINDS.get(code)
        if kind is not None:
            try:
                error: ConsensusError = kind(**attributes)
            except (TypeError, ValueError, AttributeError):
                pass  # the attributes are not those of the constructor
            else:
                error.args = (message,)
                return error
        return RequestRefused(str(code), message, attributes)

    def _error_fields(self) -> Any:
        return self.json


@attrs.define
class CallResponse(Response):
    """The reply to one call of a batch.

    :param parts: the parts of a large result that came before ``body``.
    :param log_index: the index of a command's entry.
    """

    parts: Sequence[bytes] = ()
    log_index: int = 0

    @classmethod
    def of(cls, reply: Reply, parts: Sequence[bytes]) -> CallResponse:
        """Return a reply as a response."""
        return cls(reply.status, _CALL_HEADERS, reply.data, None, parts, reply.log_index)

    def _error_fields(self) -> Any:
        return decode_error(self.body)
