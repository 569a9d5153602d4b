"""The end of a route: its result goes to the client. If the client has left, a bug still goes to the log."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from twisted.internet.defer import CancelledError, maybeDeferred
from twisted.logger import Logger
from twisted.python.failure import Failure
from twisted.web.resource import Resource
from twisted.web.server import NOT_DONE_YET

from ..errors import ConsensusError
from ._api import ApiError
from ._headers import HttpRefusal, HttpResponse, Response

_log = Logger()


def discard_result(result: object, method: bytes, path: bytes) -> None:
    """Drop the result of a route whose client has left. Log it if it is a bug, since no response will show that."""
    if isinstance(result, Failure) and not result.check(CancelledError, ApiError, HttpRefusal, ConsensusError):
        target = (method + b" " + path).decode("latin-1")
        _log.failure("{target!r} failed after its client had left", result, target=target)


class RouteResource(Resource):
    """Serves a request of twisted.web with a function.

    If the client disconnects, the function is cancelled. That stops waiting, but does not undo the operation.

    :param serve: takes the request, and returns a response or the rest of the body. It may be asynchronous.
    :param render_error: takes the request and an error of ``serve``, and returns a response.
    """

    isLeaf = True

    def __init__(self, serve: Callable[[Any], Any], render_error: Callable[[Any, Any], HttpResponse]) -> None:
        super().__init__()
        self._serve = serve
        self._render_error = render_error

    def render(self, request: Any) -> int:
        """Serve a request."""
        waiting = maybeDeferred(self._serve, request)
        request.notifyFinish().addErrback(lambda _: waiting.cancel())
        _ = waiting.addBoth(self._finish, request)
        return NOT_DONE_YET

    def _finish(self, result: Response | bytes | Failure, request: Any) -> None:
        if request.channel is None:  # the client has disconnected
            discard_result(result, request.method, request.path)
            return
        if isinstance(result, Resource):
            request.render(result)
            return

        if isinstance(result, Failure):
            result = self._render_error(request, result.value)
        if isinstance(result, HttpResponse):
            result = result.set_up(request)
        request.write(result)
        request.finish()
