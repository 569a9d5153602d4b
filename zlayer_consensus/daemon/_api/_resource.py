"""The root resource of the client listener."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import partial
from typing import TYPE_CHECKING, Any, BinaryIO, Final

import attrs
from twisted.internet.defer import Deferred
from twisted.web.resource import IResource, Resource

from ..._config.clients import Clients
from ..._config.consensus import ConsensusConfig
from ..._http import Head, LimitedSite, Response, Route
from ..._util.admission import RequestKind, TimeBudget
from ..._util.rights import Right
from ...kv import KeyValueCalls, KeyValueMachine, KeyValueService
from ...kv._etcd.responses import Responder
from ...node import Application, ConsensusNode
from ._access import Gate, HttpRequest, Policy
from ._admin import AdminApi
from ._application import ApplicationCalls
from ._backup import BackupApi
from ._calls import CallHandler, CallsApi
from ._components import Components
from ._errors import DirectResource, ErrorResponses
from ._etcd import EtcdApi
from ._events import EventsApi
from ._grpc import GrpcHost
from ._http import MAX_JSON_BYTES, ApiError, not_found
from ._kv import KeyValueApi
from ._metrics import MetricsApi, NodeCollector
from ._page import PageResource

if TYPE_CHECKING:
    from ._router import Endpoint, Router

_DEFAULTS: Final = ConsensusConfig()
# The application's paths do not name keys, so they need the right for all keys.
_APP_READ: Final = Policy(Right.READ, RequestKind.DATA, "app", 2 << 20, proposes_body=True)
_APP_WRITE: Final = attrs.evolve(_APP_READ, right=Right.WRITE)
_NO_STORE: Final = "this node does not run the key-value store"
_PAGE: Final = Policy(None, RequestKind.PUBLIC, "ui", MAX_JSON_BYTES, public=True)


def client_resource(
    node: ConsensusNode,
    machine: Any,
    clock: Any = None,
    components: Components | None = None,
    *,
    max_proposal_bytes: int = _DEFAULTS.max_proposal_bytes,
    allowed_hosts: Iterable[str] = (),
    clients: Clients | None = None,
    application: Application | None = None,
    pages: IResource | None = None,
    budget: TimeBudget | None = None,
) -> ClientResource:
    """Return the resource of the client listener; see "HTTP interface" in the documentation.

    :param node: the :class:`~zlayer_consensus.node.ConsensusNode`.
    :param machine: its state machine. The paths of the key-value store exist only if it is a
        :class:`~zlayer_consensus.kv.KeyValueMachine`.
    :param clock: an ``IReactorTime``, by default the reactor.
    :param components: the other components that status and metrics report on.
    :param max_proposal_bytes: the node's setting of this name, which limits the size of a value.
    :param allowed_hosts: DNS names at which clients reach this node, besides those of members and of this machine.
    :param clients: the clients that the node knows; None if everybody may do anything.
    :param application: what the node runs, for the calls of clients. The key-value store does not need it.
    :param pages: the application's own resource, for ``/app``.
    :param budget: the event loop's time budget for the node's clients; by default the resource has its own.
    """
    # Klein imports the reactor, and a program that only imports this package may not have installed its own yet.
    from ._router import Router

    if clock is None:
        from twisted.internet import reactor as clock

    components = components or Components()
    errors = components.errors or ErrorResponses(node)
    clients = Clients() if clients is None else clients
    gate, budget = Gate(node, clients, allowed_hosts, clock), budget or TimeBudget(clock)
    router, store = Router(errors), components.store
    handler: CallHandler | None = None
    if isinstance(machine, KeyValueMachine):
        store = store or KeyValueService(node, budget)
        handler = KeyValueCalls(store)
        router.add(KeyValueApi(store))
        responder = Responder(node, components.certificates.keys())
        router.add(EtcdApi(node, store, gate, errors, clock, budget, responder))
        serve_grpc = GrpcHost(node, router, gate, errors, max_proposal_bytes).load(store, responder, budget)
    else:
        for api in (KeyValueApi, EtcdApi):
            router.refuse(api, _NO_STORE)
        serve_grpc = partial(LimitedSite.refuse_http2, reason=_NO_STORE)
        handler = None if application is None else ApplicationCalls(node, application)
    if handler is not None:
        router.add(CallsApi(node, handler, gate, errors, clock, budget, components.site))
    components = attrs.evolve(components, errors=errors, store=store)
    admin = AdminApi(node, components, clients)
    router.add(admin)
    router.add(MetricsApi(NodeCollector(node, machine, components), clock))
    router.add(BackupApi(node, clock))
    slots = () if components.site is None else (components.site.limits.reserved // 4,)
    router.add(EventsApi(node, clock, components, *slots))
    pages = errors.resource(not_found()) if pages is None else pages
    router.mount("GET HEAD OPTIONS", "/app", _APP_READ, pages)
    router.mount("*", "/app", _APP_WRITE, pages)
    page = PageResource(errors)
    router.mount("*", "/", _PAGE, page)
    router.mount("*", "/ui", _PAGE, page)
    return ClientResource(router, gate, errors, max_proposal_bytes, serve_grpc)


class ClientResource(Resource):
    """Finds the endpoint of every request, checks its policy, and passes the request on. It works in any site."""

    def __init__(
        self,
        router: Router,
        gate: Gate,
        errors: ErrorResponses,
        max_proposal_bytes: int,
        serve_grpc: Callable[[LimitedSite], object],
    ) -> None:
        super().__init__()
        self._router = router
        self._gate = gate
        self._errors = errors
        self._max_proposal_bytes = max_proposal_bytes
        self._serve_grpc = serve_grpc

    def getChildWithDefault(self, path: bytes, request: Any) -> IResource:
        """Return the resource that serves a request, or refuses it."""
        head = Head.of(request)._replace(segments=(path, *request.postpath))
        if request.site.resource is not self:
            # No certificate identifies a client in another program's site, which may trust any CA, or verify nothing.
            head = head._replace(transport=None)
        endpoint = self._router.find(head)
        try:
            principal = self._gate.admit(head, endpoint.policy)
        except ApiError as error:
            return self._errors.resource(error, head)
        request.setComponent(HttpRequest, principal)
        self._gate.follow(request, head, principal)
        if endpoint.resource is not None:
            return endpoint.resource(request)
        serve, limit = endpoint.serve, endpoint.policy.body_limit(self._max_proposal_bytes)
        assert serve is not None

        def respond(content: BinaryIO) -> Deferred[Response]:
            body = content.read()
            if endpoint.policy.body and len(body) > limit:  # in another program's site; parsing it would take long
                raise ApiError(413, "body_too_large", f"the body has more than {limit} bytes", limit=limit)
            return serve(head, principal, body)

        return DirectResource(respond, self._errors, head)

    def serve_at(self, site: LimitedSite) -> None:
        """Have a site serve this resource, and apply the policies before it reads a body."""
        site.serve(self, self.route)
        site.render_error = self._errors.response
        self._serve_grpc(site)

    def route(self, head: Head) -> Route:
        """Return how a site has to treat a request; see :meth:`LimitedSite.serve`."""
        endpoint = self._router.find(head)
        policy = endpoint.policy
        try:
            principal = self._gate.admit(head, policy)
        except ApiError as error:
            limit = policy.body_limit(self._max_proposal_bytes)
            return Route(limit, policy.kind, policy.label, refuse=partial(self._errors.response, error, head))
        limit = policy.body_limit(self._max_proposal_bytes, principal)
        if endpoint.serve is None:
            return Route(limit, policy.kind, policy.label)
        serve = partial(self._serve, endpoint, head, principal, self._gate.revocations)
        return Route(limit, policy.kind, policy.label, serve)

    def _serve(
        self, endpoint: Endpoint, head: Head, principal: HttpRequest, revocations: int, body: bytes
    ) -> Deferred[Response]:
        if revocations != self._gate.revocations:  # while the request was arriving or waiting
            principal = self._gate.admit(head, endpoint.policy)
        assert endpoint.serve is not None
        return endpoint.serve(head, principal, body)
