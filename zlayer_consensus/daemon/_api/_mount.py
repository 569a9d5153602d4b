"""The HTTP interface as a part of another program's site, at any path."""

from __future__ import annotations

from functools import partial
from typing import Any
from urllib.parse import quote

from twisted.internet.defer import Deferred
from twisted.internet.interfaces import IReactorTime
from twisted.python.failure import Failure
from twisted.web.resource import IResource, Resource

from ..._access.admission import abort_all
from ..._http import BROWSER_HEADERS, abort_request, reply
from ...errors import NodeStopped
from ._web._errors import ErrorResponses


class MountedResource(Resource):
    """Passes each request to ``target``, as if it were the root of a site.

    :param target: serves the requests; replace the attribute when the node has started.
    """

    def __init__(self, target: IResource, errors: ErrorResponses) -> None:
        super().__init__()
        self.target = target
        self._errors = errors
        self._unfinished: dict[Any, None] = {}

    def getChildWithDefault(self, path: bytes, request: Any) -> IResource:
        """Return the target, which gets the whole path below this resource."""
        request.postpath.insert(0, request.prepath.pop())
        for name, value in BROWSER_HEADERS.items():
            request.setHeader(name, value)
        request.processingFailed = partial(self._failed, request)
        self._unfinished[request] = None
        request.notifyFinish().addBoth(lambda _: self._unfinished.pop(request, None))
        return self.target

    def render(self, request: Any) -> bytes:
        """Redirect to the web page."""
        location = f"./{quote(request.prepath[-1], safe='')}/ui/".encode()
        return reply(request, 307, b"", b"text/plain", {b"location": location, **BROWSER_HEADERS})

    def _failed(self, request: Any, reason: Failure) -> None:
        """Respond to an exception in the application's resource, as the node's own site does."""
        if request.startedWriting:
            type(request).processingFailed(request, reason)
        else:
            request.write(self._errors.reply(request, reason.value))
            request.finish()

    def close(self, clock: IReactorTime) -> Deferred[None]:
        """Abort unfinished requests, such as the web page's stream, and refuse new ones."""
        self.target = self._errors.resource(NodeStopped())
        return abort_all(clock, list(self._unfinished), self._abort)

    def _abort(self, request: Any) -> None:
        if request in self._unfinished:
            abort_request(request)
