"""The root resource of the client listener."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import attrs
from twisted.internet.defer import Deferred
from twisted.web.iweb import IRequest
from twisted.web.resource import IResource, Resource

from ...kv import KeyValueMachineBase
from ...network import LimitedSite
from ...node import ConsensusNode
from ...web import Head, HttpResponse
from .._clients import Clients
from ._access import Gate, Visitor, head_of
from ._admin import AdminApi
from ._backup import BackupApi
from ._errors import ErrorResource, ErrorResponses
from ._http import ApiError, answer
from ._kv import KeyValueApi
from ._metrics import MetricsApi, NodeCollector
from ._page import PageResource
from ._surroundings import Surroundings
from ._watch import WatchApi

__all__ = ["ClientResource", "client_resource"]


def client_resource(
    node: ConsensusNode,
    machine: Any,
    clock: Any = None,
    around: Surroundings | None = None,
    *,
    read_timeout: float = 5.0,
    allowed_hosts: Iterable[str] = (),
    clients: Clients | None = None,
    pages: IResource | None = None,
) -> ClientResource:
    """Return the resource of the client listener; see "HTTP interface" in the documentation.

    :param node: the :class:`~zlayer_consensus.node.ConsensusNode`.
    :param machine: its state machine. The paths of the key-value store exist only if it is a
        :class:`~zlayer_consensus.kv.KeyValueMachineBase`.
    :param clock: an ``IReactorTime``, by default the reactor.
    :param around: what the status and the metrics show beside the node.
    :param read_timeout: timeout in seconds for values that are read from disk, unless a request sets another.
    :param allowed_hosts: DNS names at which clients reach this node, besides those of members and of this machine.
    :param clients: the clients that the node knows; None if everybody may do anything.
    :param pages: the application's own resource, for ``/app``.
    """
    # Klein imports the reactor, and a program that only imports this package may not have installed its own yet.
    from ._routes import Routes

    if clock is None:
        from twisted.internet import reactor as clock

    store = None
    if isinstance(machine, KeyValueMachineBase):
        store = KeyValueApi(node, machine, clock, read_timeout)
    around = around or Surroundings()
    errors = around.errors or ErrorResponses(node)
    around = attrs.evolve(around, errors=errors)
    clients = Clients() if clients is None else clients
    admin = AdminApi(node, machine, around, clients)
    metrics = MetricsApi(NodeCollector(node, machine, around), clock)
    site = around.site
    watch = WatchApi(node, clock) if site is None else WatchApi(node, clock, site.limits.reserved // 4)
    routes = Routes(errors, admin, metrics, BackupApi(node, machine, clock), watch, store)
    interface = _Interface(errors, store, routes.resource())
    gate = Gate(node, clients, allowed_hosts, clock.seconds)
    return ClientResource(errors, gate, store, interface, pages)


class ClientResource(Resource):
    """Checks every request, and passes it on: to the application, to the web page, or to the interface."""

    def __init__(
        self,
        errors: ErrorResponses,
        gate: Gate,
        store: KeyValueApi | None,
        interface: IResource,
        pages: IResource | None,
    ) -> None:
        super().__init__()
        self._errors = errors
        self._gate = gate
        self._store = store
        self._interface = interface
        self._pages = pages
        self._ui = PageResource(errors)

    def getChildWithDefault(self, path: bytes, request: Any) -> IResource:
        """Choose by the first segment of the path."""
        head = head_of(request)
        try:
            visitor = self._gate.admit(head)
        except ApiError as error:
            return ErrorResource(self._errors, error)
        request.setComponent(Visitor, visitor)
        self._gate.follow(request, visitor)
        if path == b"app" and self._pages is not None:
            return self._pages
        if path == b"ui" or head.path == b"/":
            return self._ui
        request.postpath.insert(0, request.prepath.pop())
        return self._interface

    def serve_at(self, site: LimitedSite) -> None:
        """Have a site serve this resource: all that is checked here, it checks as early as it can."""
        lean = (b"GET /v1/kv/", b"PUT /v1/kv/", b"DELETE /v1/kv/") if self._store is not None else ()
        site.serve(self, self.check, self._show_error, self._serve_key, lean)

    def check(self, head: Head) -> HttpResponse | None:
        """Decide whether a request's body is worth reading; see :meth:`LimitedSite.serve`."""
        try:
            self._gate.admit_body(head)
        except ApiError as error:
            return self._show_error(head, error)
        return None

    def _show_error(self, head: Head, error: BaseException | None) -> HttpResponse:
        return self._errors.answer(error, head.method + b" " + head.path)

    def _serve_key(self, head: Head, value: bytes) -> Deferred[HttpResponse]:
        """Serve a key without twisted.web."""
        assert self._store is not None
        return self._store.serve_key(head, self._gate.admit(head), value)


class _Interface(Resource):
    """Serves keys, which may be any bytes, and answers requests with paths that would make Klein raise."""

    isLeaf = True

    def __init__(self, errors: ErrorResponses, store: KeyValueApi | None, routes: IResource) -> None:
        super().__init__()
        self._errors = errors
        self._store = store
        self._routes = routes

    def render(self, request: IRequest) -> Any:
        """Serve a request."""
        path = request.postpath
        if self._store is not None and len(path) > 2 and path[0] == b"v1" and path[1] == b"kv":
            return self._render_key(request)
        if not all(path) or not _is_utf8(b"".join(path)):
            return self._errors.reply(request, ApiError(404, "not_found", "there is nothing at this path"))
        # The host is not used from here on, and Werkzeug raises if it is invalid.
        request.requestHeaders.setRawHeaders(b"host", [b"localhost"])
        return self._routes.render(request)

    def _render_key(self, request: Any) -> Any:
        """Serve a key. Klein does not route them: it refuses paths that are not UTF-8, and merges slashes."""

        def show_error(error: BaseException | None) -> bytes:
            return self._errors.reply(request, error)

        assert self._store is not None
        try:
            value = request.content.read()
            waiting = self._store.serve_key(head_of(request), request.getComponent(Visitor), value)
        except Exception as error:  # the client always gets an answer; defects are logged
            return show_error(error)
        return answer(request, waiting, show_error)


def _is_utf8(text: bytes) -> bool:
    try:
        text.decode()
    except UnicodeDecodeError:
        return False
    return True
