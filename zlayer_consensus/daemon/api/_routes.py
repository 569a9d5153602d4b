"""All routes of the client listener. Importing this module imports Klein, which installs a reactor.

Each route is one method of :class:`Routes`, whose decorator gives its methods, its path and its policy.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from itertools import product
from typing import Any, Final, NamedTuple, TypeVar

import attrs
from klein import Klein
from twisted.internet.defer import Deferred, fail
from twisted.python.failure import Failure
from twisted.web.iweb import IRequest
from twisted.web.resource import IResource
from werkzeug.exceptions import MethodNotAllowed, NotFound

from ... import etcd
from ...admission import Kind
from ...kv import Right
from ...web import Head, HttpResponse, Response
from ._access import Policy, Principal
from ._admin import AdminApi
from ._backup import BackupApi
from ._errors import ErrorResponses
from ._etcd import EtcdApi
from ._events import EventsApi
from ._http import ETCD_PREFIXES, MAX_JSON_BYTES, ApiError
from ._kv import KeyValueApi
from ._metrics import MetricsApi
from ._page import PageResource

_F = TypeVar("_F", bound=Callable[..., Any])

_APP_BODY: Final = 2 << 20
"""Longest body of a request to the application, unless a proposal may be longer."""
_TINY: Final = 1 << 10
"""Longest body of a request that needs no token, or no slot."""
_HEALTH: Final = Policy(None, Kind.PROBE, "probe", public=True)
_STATUS: Final = Policy(None, Kind.PROBE, "probe")
_ADMINISTER: Final = Policy(Right.ADMINISTER, Kind.ADMINISTRATION, "administration", MAX_JSON_BYTES)
_PAGE: Final = Policy(None, Kind.DATA, "ui", MAX_JSON_BYTES, public=True)
_UNKNOWN: Final = Policy(None, Kind.DATA, "other", MAX_JSON_BYTES)
_LEASE: Final = Policy(None, Kind.DATA, "lease", MAX_JSON_BYTES)
_TXN: Final = Policy(None, Kind.DATA, "txn", 256 << 10, proposes_body=True, in_base64=True)
_OTHERS: Final = "*"
"""Stands for all methods that have no route of their own."""
_REST: Final = b"..."
"""As the last segment of a path, stands for one or more segments."""
_REST_DEPTH: Final = 2
"""How many segments may come before it."""


class Endpoint(NamedTuple):
    """What serves a request, and under which policy. Exactly one of the two functions is set."""

    policy: Policy
    serve: Callable[[Routes, Head, Principal, bytes], Deferred[Response]] | None = None
    resource: Callable[[Routes, Any], IResource] | None = None


_app = Klein()
_klein_policies: dict[str, Policy] = {}
"""By the name of Klein's endpoint."""
_outside_klein: dict[tuple[bytes, ...], dict[str, Endpoint]] = {}
"""By the segments of the path, and by the method."""


def _route(methods: str, path: str, policy: Policy) -> Callable[[_F], _F]:
    """Serve a path with Klein. The function gets a twisted.web request, and may stream its response."""

    def declare(function: _F) -> _F:
        _klein_policies[function.__name__] = policy
        _app.route(path, methods=methods.split())(function)
        return function

    return declare


def _direct(methods: str, path: str, policy: Policy) -> Callable[[_F], _F]:
    """Serve a path without twisted.web's request and Klein. The function gets head, client and body.

    That is for the hot routes, where it saves most of the processor time, and for paths that Klein cannot route.
    """
    return lambda function: _add(methods, path, Endpoint(policy, serve=function), function)


def _v3(paths: str, policy: Policy) -> Callable[[_F], _F]:
    """Serve paths of etcd's protocol directly, below each of its prefixes."""

    def declare(function: _F) -> _F:
        for prefix, path in product(ETCD_PREFIXES, paths.split()):
            _direct("POST", f"/{prefix.decode()}/{path}", policy)(function)
        return function

    return declare


def _child(methods: str, path: str, policy: Policy) -> Callable[[_F], _F]:
    """Serve a path with the resource that the function returns; also all paths below it, unless it is the root."""

    def declare(function: _F) -> _F:
        if path != "/":
            _add(methods, f"{path}/...", Endpoint(policy, resource=function), function)
        return _add(methods, path, Endpoint(policy, resource=function), function)

    return declare


def _add(methods: str, path: str, endpoint: Endpoint, function: _F) -> _F:
    segments = tuple(path.encode().split(b"/")[1:])
    assert _REST not in segments[_REST_DEPTH + 1 :], path
    _outside_klein.setdefault(segments, {}).update(dict.fromkeys(methods.split(), endpoint))
    return function


class Routes:
    """Maps paths to methods.

    :param store, v3: the two interfaces of the key-value store, or None if the node runs another application.
    :param pages: the application's own resource, if it has one.
    """

    app = _app

    def __init__(
        self,
        errors: ErrorResponses,
        admin: AdminApi,
        metrics: MetricsApi,
        backup: BackupApi,
        watch: EventsApi,
        store: KeyValueApi | None,
        v3: EtcdApi | None,
        pages: IResource | None,
    ) -> None:
        self._errors = errors
        self._admin = admin
        self._metrics = metrics
        self._backup = backup
        self._watch = watch
        self._store = store
        self._v3 = v3
        self._pages = errors.resource(_not_found()) if pages is None else pages
        self._ui = PageResource(errors)
        self._klein: IResource = self.app.resource()
        self._klein_paths = _app.url_map.bind("localhost")

    def find(self, head: Head) -> Endpoint:
        """Return the endpoint of a request. For an unknown path or method, it responds with 404 or 405."""
        segments, method = head.segments, head.method.decode()
        found = _outside_klein.get(segments)
        depth = min(len(segments) - 1, _REST_DEPTH)
        while found is None and depth:
            found = _outside_klein.get((*segments[:depth], _REST))
            depth -= 1
        if found is not None:
            return found.get(method) or found.get(_OTHERS) or _refusal(_not_allowed(found))
        # Klein rejoins the segments, so refuse any that would change meaning when joined.
        if not all(segments) or any(b"/" in segment for segment in segments):
            return _refusal(_not_found())
        try:
            name, _ = self._klein_paths.match("/" + b"/".join(segments).decode(), method)
        except MethodNotAllowed as error:
            return _refusal(_not_allowed(sorted(error.valid_methods or ())))
        except (NotFound, UnicodeDecodeError):
            return _refusal(_not_found())
        return Endpoint(_klein_policies[name], resource=Routes._enter_klein)

    def _enter_klein(self, request: Any) -> IResource:
        request.postpath.insert(0, request.prepath.pop())
        # The host is not used from here on, and Werkzeug raises if it is invalid.
        request.requestHeaders.setRawHeaders(b"host", [b"localhost"])
        return self._klein

    @_direct("GET HEAD", "/v1/kv/...", Policy(None, Kind.DATA, "get"))
    def _get(self, head: Head, principal: Principal, _body: bytes) -> Deferred[HttpResponse]:
        return self._key_values().get(head, principal)

    @_direct("PUT", "/v1/kv/...", Policy(Right.WRITE, Kind.DATA, "put", proposes_body=True, some_keys=True))
    def _put(self, head: Head, principal: Principal, body: bytes) -> Deferred[HttpResponse]:
        return self._key_values().put(head, principal, body)

    @_direct("DELETE", "/v1/kv/...", Policy(Right.WRITE, Kind.DATA, "delete", some_keys=True))
    def _delete(self, head: Head, principal: Principal, _body: bytes) -> Deferred[HttpResponse]:
        return self._key_values().delete(head, principal)

    @_v3("kv/range", Policy(None, Kind.DATA, "range", MAX_JSON_BYTES))
    def _v3_range(self, head: Head, principal: Principal, body: bytes) -> Deferred[Response]:
        return self._etcd().range(head, principal, body)

    @_v3("kv/put", attrs.evolve(_TXN, right=Right.WRITE, some_keys=True, label="put"))
    def _v3_put(self, head: Head, principal: Principal, body: bytes) -> Deferred[HttpResponse]:
        return self._etcd().execute(head, principal, etcd.parse_put(body), etcd.Encoder.operation)

    @_v3("kv/deleterange", Policy(Right.WRITE, Kind.DATA, "delete", MAX_JSON_BYTES, some_keys=True))
    def _v3_delete(self, head: Head, principal: Principal, body: bytes) -> Deferred[HttpResponse]:
        return self._etcd().execute(head, principal, etcd.parse_delete(body), etcd.Encoder.operation)

    @_v3("kv/txn", _TXN)
    def _v3_txn(self, head: Head, principal: Principal, body: bytes) -> Deferred[HttpResponse]:
        return self._etcd().execute(head, principal, etcd.parse_txn(body), etcd.Encoder.operation)

    @_v3("kv/compaction", _ADMINISTER)
    def _v3_compact(self, head: Head, principal: Principal, body: bytes) -> Deferred[HttpResponse]:
        return self._etcd().execute(head, principal, etcd.parse_compaction(body), etcd.Encoder.compaction)

    @_v3("lease/grant", _LEASE)
    def _v3_grant(self, head: Head, principal: Principal, body: bytes) -> Deferred[HttpResponse]:
        return self._etcd().execute(head, principal, etcd.parse_grant(body), etcd.Encoder.grant)

    @_v3("lease/keepalive", _LEASE)
    def _v3_keep_alive(self, head: Head, principal: Principal, body: bytes) -> Deferred[HttpResponse]:
        return self._etcd().execute(head, principal, etcd.parse_keep_alive(body), etcd.Encoder.keep_alive)

    @_v3("lease/revoke kv/lease/revoke", _LEASE)
    def _v3_revoke(self, head: Head, principal: Principal, body: bytes) -> Deferred[HttpResponse]:
        return self._etcd().execute(head, principal, etcd.parse_revoke(body), etcd.Encoder.revoke)

    @_v3("lease/timetolive kv/lease/timetolive", _LEASE)
    def _v3_time_to_live(self, head: Head, principal: Principal, body: bytes) -> Deferred[HttpResponse]:
        return self._etcd().execute(head, principal, etcd.parse_time_to_live(body), etcd.Encoder.time_to_live)

    @_v3("lease/leases kv/lease/leases", _LEASE)
    def _v3_leases(self, head: Head, principal: Principal, body: bytes) -> Deferred[Response]:
        return self._etcd().leases(head, principal, body)

    @_v3("watch", Policy(Right.READ, Kind.WATCH, "watch", MAX_JSON_BYTES, some_keys=True))
    def _v3_watch(self, head: Head, principal: Principal, body: bytes) -> Deferred[Response]:
        return self._etcd().watch(head, principal, body)

    @_v3("cluster/member/list", attrs.evolve(_HEALTH, body=_TINY))
    def _v3_members(self, head: Head, _principal: Principal, body: bytes) -> Deferred[HttpResponse]:
        return self._etcd().members(head, body)

    @_v3("maintenance/status", attrs.evolve(_STATUS, body=_TINY))
    def _v3_status(self, head: Head, _principal: Principal, body: bytes) -> Deferred[HttpResponse]:
        return self._etcd().status(head, body)

    @_v3("auth/authenticate", Policy(None, Kind.DATA, "other", _TINY, public=True))
    def _v3_authenticate(self, head: Head, principal: Principal, body: bytes) -> Deferred[HttpResponse]:
        return self._etcd().authenticate(head, principal, body)

    @_direct("GET HEAD", "/version", attrs.evolve(_HEALTH, body=_TINY))  # Patroni sends "{}"
    def _version(self, _head: Head, _principal: Principal, _body: bytes) -> Deferred[HttpResponse]:
        return self._etcd().version()

    # The application's paths do not name keys, so they need the right for all keys.
    @_child("GET HEAD OPTIONS", "/app", Policy(Right.READ, Kind.DATA, "app", _APP_BODY, proposes_body=True))
    @_child(_OTHERS, "/app", Policy(Right.WRITE, Kind.DATA, "app", _APP_BODY, proposes_body=True))
    def _application(self, _request: IRequest) -> IResource:
        return self._pages

    @_child(_OTHERS, "/", _PAGE)
    @_child(_OTHERS, "/ui", _PAGE)
    def _page(self, _request: IRequest) -> IResource:
        return self._ui

    # HAProxy checks with OPTIONS, by default.
    @_route("GET OPTIONS", "/health", _HEALTH)
    def _health(self, request: IRequest) -> bytes:
        return self._admin.health(request)

    @_route("GET OPTIONS", "/ready", _HEALTH)
    def _ready(self, request: IRequest) -> bytes:
        return self._admin.ready(request)

    @_route("GET", "/v1/status", _STATUS)
    def _status(self, request: IRequest) -> bytes:
        return self._admin.status(request)

    @_route("GET", "/v1/cluster", _STATUS)
    async def _cluster(self, request: IRequest) -> bytes:
        return await self._watch.cluster_state(request)

    # Watchers have their own limit, in EventsApi.
    @_route("GET", "/v1/events", attrs.evolve(_STATUS, for_members_pages=True))
    async def _events(self, request: IRequest) -> bytes:
        return await self._watch.watch(request)

    # The CORS preflight request, which carries no token.
    @_route("OPTIONS", "/v1/events", attrs.evolve(_HEALTH, for_members_pages=True))
    def _permit_events(self, request: IRequest) -> bytes:
        return self._watch.preflight(request)

    @_route("GET", "/metrics", _STATUS)
    def _show_metrics(self, request: IRequest) -> Deferred[bytes]:
        return self._metrics.serve(request)

    @_route("GET", "/v1/kv", Policy(None, Kind.DATA, "range"))
    async def _range(self, request: IRequest) -> bytes:
        return await self._key_values().range(request)

    @_route("POST", "/v1/sessions", Policy(Right.WRITE, Kind.DATA, "session", MAX_JSON_BYTES, some_keys=True))
    async def _open_session(self, request: IRequest) -> bytes:
        return await self._admin.open_session(request)

    @_route("GET", "/v1/members", Policy(None, Kind.ADMINISTRATION, "administration"))
    def _members(self, request: IRequest) -> bytes:
        return self._admin.members(request)

    @_route("POST", "/v1/members", _ADMINISTER)
    async def _add_member(self, request: IRequest) -> bytes:
        return await self._admin.add_member(request)

    @_route("DELETE", "/v1/members/<node_id>", attrs.evolve(_ADMINISTER, body=0))
    async def _remove_member(self, request: IRequest, node_id: str) -> bytes:
        return await self._admin.remove_member(request, node_id)

    @_route("POST", "/v1/members/<node_id>/promote", _ADMINISTER)
    async def _promote(self, request: IRequest, node_id: str) -> bytes:
        return await self._admin.promote(request, node_id)

    @_route("POST", "/v1/members/<node_id>/replace", _ADMINISTER)
    async def _replace_member(self, request: IRequest, node_id: str) -> bytes:
        return await self._admin.replace_member(request, node_id)

    @_route("PUT", "/v1/members/<node_id>/address", _ADMINISTER)
    async def _change_address(self, request: IRequest, node_id: str) -> bytes:
        return await self._admin.change_address(request, node_id)

    @_route("POST", "/v1/transfer", _ADMINISTER)
    async def _transfer(self, request: IRequest) -> bytes:
        return await self._admin.transfer(request)

    @_route("POST", "/v1/snapshot", _ADMINISTER)
    async def _snapshot(self, request: IRequest) -> bytes:
        return await self._admin.snapshot(request)

    @_route("POST", "/v1/check", _ADMINISTER)
    async def _check_writes(self, request: IRequest) -> bytes:
        return await self._admin.check_writes(request)

    @_route("GET", "/v1/backup", Policy(Right.READ, Kind.ADMINISTRATION, "administration"))
    async def _save(self, request: IRequest) -> bytes:
        return await self._backup.backup(request)

    def _key_values(self) -> KeyValueApi:
        if self._store is None:
            raise _no_store()
        return self._store

    def _etcd(self) -> EtcdApi:
        if self._v3 is None:
            raise _no_store()
        return self._v3

    @app.handle_errors(Exception)
    def _failed(self, request: IRequest, failure: Failure) -> bytes:
        return self._errors.reply(request, failure.value)


def _refusal(error: ApiError) -> Endpoint:
    return Endpoint(_UNKNOWN, serve=lambda *_: fail(error))


def _not_found() -> ApiError:
    return ApiError(404, "not_found", "there is nothing at this path")


def _no_store() -> ApiError:
    return ApiError(404, "not_found", "this node does not run the key-value store")


def _not_allowed(methods: Iterable[str]) -> ApiError:
    allowed = ", ".join(methods).encode()
    return ApiError(405, "method_not_allowed", "this path does not support that method", {b"allow": allowed})
