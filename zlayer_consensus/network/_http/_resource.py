"""The HTTP routes of the RPCs, in Klein.

Importing Klein installs the default reactor, so only functions import this module.
"""

from __future__ import annotations

from collections.abc import Callable

from klein import Klein
from twisted.internet.defer import Deferred
from twisted.web.iweb import IRequest
from twisted.web.resource import IResource, Resource

from ..._http import Head, Route
from .._endpoints import ENDPOINTS
from ._headers import STREAM
from ._server import Refused, RpcServer


class RpcResource(Resource):
    """Checks requests before Klein sees them.

    A Host header with a long label, or a path that is not UTF-8, makes Klein return 500 and log a traceback before any
    of its error handlers is called.
    """

    isLeaf = True

    def __init__(self, server: RpcServer) -> None:
        super().__init__()
        self._server = server
        self._klein = _app(server).resource()

    def putChild(self, path: bytes, child: IResource) -> None:
        """Raise an error, because all paths below this resource belong to the protocol."""
        raise TypeError("the RPC resource takes no children")

    def render(self, request: IRequest) -> bytes | int:
        """Refuse the request, or pass it to Klein."""
        if len(request.postpath) == 1:
            name = request.postpath[0].decode("ascii", "replace")
        else:
            name = ""  # no RPC has this name, so the request is refused

        head = Head.of(request)
        try:
            self._server.check_route(name, head)
            if name == STREAM:
                return self._server.upgrade(request, head)
        except Refused as error:
            return self._server.refuse(head, error).set_up(request)
        return self._klein.render(request)  # type: ignore[return-value]  # Klein declares a wider type for NOT_DONE_YET

    def route(self, head: Head) -> Route:
        """Decide from its head whether the body of a request is read; see :meth:`LimitedSite.serve`.

        Paths that are not directly below ``raft`` may not have a body.
        """
        if len(head.segments) < 2 or head.segments[-2] != b"raft":
            return Route()
        name = head.segments[-1].decode("ascii", "replace")
        return self._server.route(name, head)


def _app(server: RpcServer) -> Klein:
    app = Klein()
    for name in ENDPOINTS:
        register = app.route("/" + name, methods=["POST"], endpoint=name)
        register(_route(server, name))
    return app


def _route(server: RpcServer, name: str) -> Callable[[IRequest], Deferred[bytes]]:
    def route(request: IRequest) -> Deferred[bytes]:
        return server.handle(name, request)

    route.__name__ = name.replace("-", "_")
    return route
