"""Maps errors to HTTP: a status, and a JSON body with a stable code, a message and attributes."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping
from typing import Any, BinaryIO, Final

from twisted.internet.defer import Deferred, maybeDeferred, succeed
from twisted.logger import Logger
from twisted.python.failure import Failure
from twisted.web.iweb import IRequest
from twisted.web.resource import Resource
from twisted.web.server import NOT_DONE_YET

from ... import errors
from ...node import ConsensusNode
from ...web import Head, HttpResponse, RequestRefused, header_lines
from ._http import ApiError, Headers, to_json

_log = Logger()

_REFUSED: Final = {
    "key_too_long": 413,
    "too_many_keys": 413,
    "too_many_operations": 413,
    "result_too_large": 413,
    "compacted": 410,
    "future_revision": 400,
    "empty_key": 400,
    "invalid_range": 400,
    "invalid_limit": 400,
    "invalid_revision": 400,
    "invalid_compare": 400,
    "invalid_command": 400,
    "duplicate_key": 400,
}
"""HTTP statuses for the key-value store's refusals, by reason."""
_SITE_CODES: Final = {408: "request_timeout", 413: "body_too_large", 431: "header_too_large", 503: "overloaded"}
"""Error codes for the site's refusals, by status. All other statuses have the code ``invalid_http``."""


class ErrorResponses:
    """Turns errors into responses for one node, and counts them.

    :param node: provides the leader's address.
    """

    def __init__(self, node: ConsensusNode | None) -> None:
        self._node = node
        self.counts: Counter[str] = Counter()
        """The number of responses by error code. All refusals by the application count under one code, since their
        reasons are unbounded."""

    def reply(self, request: IRequest, error: BaseException | None) -> bytes:
        """Set up the response for an error, and return its body."""
        return self.response(error, Head.of(request)).set_up(request)

    def response(self, error: BaseException | None, head: Head | None) -> HttpResponse:
        """Return the response for an error.

        :param head: the head of the request, which is logged if the error is a bug.
        """
        if isinstance(error, RequestRefused):
            headers = {b"retry-after": b"1"} if error.status == 503 else {}
            code = _SITE_CODES.get(error.status, "invalid_http")
            error = ApiError(error.status, code, str(error), headers, **error.details)
        elif not isinstance(error, ApiError | errors.ConsensusError):
            target = b"a request" if head is None else head.method + b" " + head.raw_path
            _log.failure("{target!r} failed", Failure(error), target=target.decode("latin-1"))
            error = errors.InternalError()
        self.counts[error.code] += 1
        return _response_for(error, self._node)

    def resource(self, error: Exception) -> Resource:
        """Return a resource that responds to every request with one error."""
        return DirectResource(lambda _content: succeed(self.response(error, None)), self)


class DirectResource(Resource):
    """Serves requests with a function that gets the body as a file, and returns a complete response.

    If the client disconnects, its Deferred is cancelled. That stops waiting, but does not undo the operation.
    """

    isLeaf = True

    def __init__(self, serve: Callable[[BinaryIO], Deferred[HttpResponse]], responses: ErrorResponses) -> None:
        super().__init__()
        self._serve = serve
        self._responses = responses

    def render(self, request: Any) -> int:
        """Serve a request."""

        def finish(result: HttpResponse | Failure) -> None:
            if request.channel is not None:  # otherwise the client has disconnected
                if isinstance(result, Failure):
                    result = self._responses.response(result.value, Head.of(request))
                request.write(result.set_up(request))
                request.finish()

        waiting = maybeDeferred(self._serve, request.content)
        request.notifyFinish().addErrback(lambda _: waiting.cancel())
        _ = waiting.addBoth(finish)
        return NOT_DONE_YET


def _response_for(error: ApiError | errors.ConsensusError, node: ConsensusNode | None) -> HttpResponse:
    if isinstance(error, ApiError):
        return _response(error.status, error.code, error.message, error.attributes, error.headers)
    if isinstance(error, errors.NotLeader):
        return _not_leader(node, error)
    if isinstance(error, errors.DomainError):
        status = _REFUSED.get(error.reason, error.http_status)
        return _response(status, error.reason, str(error), error.details)
    headers = {b"retry-after": b"1"} if error.http_status in (429, 503) else {}
    return _response(error.http_status, error.code, str(error), error.attributes(), headers)


def _not_leader(node: ConsensusNode | None, error: errors.NotLeader) -> HttpResponse:
    # The address comes from the configuration, never from another node's message.
    leader = None if node is None else node.leader_member()
    if leader is None:
        attributes: dict[str, object] = {"leader_id": None, "leader_client_address": ""}
        message = "no leader is known at the moment; this request has done nothing"
        return _response(503, "no_leader", message, attributes, {b"retry-after": b"1"})
    address = leader.client_address
    attributes = {"leader_id": leader.node_id, "leader_client_address": address}
    headers = {b"x-leader-addr": address.encode("ascii", "backslashreplace")} if address else {}
    message = f"this node is not the leader; node {leader.node_id} leads"
    return _response(error.http_status, error.code, message, attributes, headers)


def _response(
    status: int, code: str, message: str, attributes: Mapping[str, Any], headers: Headers | None = None
) -> HttpResponse:
    value = {"code": code, "message": message, "attributes": dict(attributes)}
    lines = header_lines({b"content-type": b"application/json", **(headers or {})})
    return HttpResponse(status, lines, to_json(value))
