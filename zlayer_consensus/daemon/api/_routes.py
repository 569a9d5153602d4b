"""The routes that Klein serves. Importing this module imports Klein, which installs a reactor."""

from __future__ import annotations

from collections.abc import Callable
from functools import wraps
from typing import Any

from klein import Klein
from twisted.internet.defer import Deferred
from twisted.python.failure import Failure
from twisted.web.iweb import IRequest
from twisted.web.resource import IResource
from werkzeug.exceptions import HTTPException, MethodNotAllowed

from ._access import clients_only, need_administration, need_some_writes, need_to_read_all
from ._admin import AdminApi
from ._backup import BackupApi
from ._errors import ErrorResponses
from ._http import ApiError
from ._kv import KeyValueApi
from ._metrics import MetricsApi
from ._watch import WatchApi

__all__ = ["Routes"]


_app = Klein()


def _route(method: str, path: str, needs: Callable[[IRequest], None]) -> Callable[[Callable[..., Any]], Any]:
    """Serve a path with a method of :class:`Routes`.

    :param needs: checks the client's rights, and raises :exc:`ApiError`. If they depend on keys, the method itself has
        to call :func:`~zlayer_consensus.daemon.api._access.need` for each of them.
    """

    def decorate(serve: Callable[..., Any]) -> Any:
        @wraps(serve)
        def checked(routes: Routes, request: IRequest, **parts: str) -> Any:
            needs(request)
            return serve(routes, request, **parts)

        return _app.route(path, methods=[method])(checked)

    return decorate


class Routes:
    """Maps paths to methods.

    :param store: the key-value interface, or None if the node runs another application.
    """

    app = _app

    def __init__(
        self,
        errors: ErrorResponses,
        admin: AdminApi,
        metrics: MetricsApi,
        backup: BackupApi,
        watch: WatchApi,
        store: KeyValueApi | None,
    ) -> None:
        self._errors = errors
        self._admin = admin
        self._metrics = metrics
        self._backup = backup
        self._watch = watch
        self._store = store

    def resource(self) -> IResource:
        """Return the resource."""
        resource: IResource = self.app.resource()
        return resource

    @_route("GET", "/health", clients_only)
    def _health(self, request: IRequest) -> bytes:
        return self._admin.health(request)

    @_route("GET", "/ready", clients_only)
    def _ready(self, request: IRequest) -> bytes:
        return self._admin.ready(request)

    # HAProxy checks with OPTIONS, unless it is told otherwise.
    @_route("OPTIONS", "/health", clients_only)
    def _check_health(self, request: IRequest) -> bytes:
        return self._admin.health(request)

    @_route("OPTIONS", "/ready", clients_only)
    def _check_ready(self, request: IRequest) -> bytes:
        return self._admin.ready(request)

    @_route("GET", "/v1/status", clients_only)
    def _status(self, request: IRequest) -> bytes:
        return self._admin.status(request)

    @_route("GET", "/v1/cluster", clients_only)
    async def _cluster(self, request: IRequest) -> bytes:
        return await self._watch.look(request)

    @_route("GET", "/v1/events", clients_only)
    async def _events(self, request: IRequest) -> bytes:
        return await self._watch.watch(request)

    @_route("OPTIONS", "/v1/events", clients_only)
    def _permit_events(self, request: IRequest) -> bytes:
        return self._watch.permit(request)

    @_route("GET", "/metrics", clients_only)
    def _show_metrics(self, request: IRequest) -> Deferred[bytes]:
        return self._metrics.serve(request)

    @_route("GET", "/v1/kv", clients_only)
    def _range(self, request: IRequest) -> Deferred[bytes]:
        return self._key_values().range(request)

    @_route("POST", "/v1/txn", need_some_writes)
    async def _transact(self, request: IRequest) -> bytes:
        return await self._key_values().transact(request)

    @_route("POST", "/v1/compact", need_administration)
    async def _compact(self, request: IRequest) -> bytes:
        return await self._key_values().compact(request)

    @_route("POST", "/v1/sessions", need_some_writes)
    async def _open_session(self, request: IRequest) -> bytes:
        return await self._admin.open_session(request)

    @_route("GET", "/v1/members", clients_only)
    def _members(self, request: IRequest) -> bytes:
        return self._admin.members(request)

    @_route("POST", "/v1/members", need_administration)
    async def _add_member(self, request: IRequest) -> bytes:
        return await self._admin.add_member(request)

    @_route("DELETE", "/v1/members/<node_id>", need_administration)
    async def _remove_member(self, request: IRequest, node_id: str) -> bytes:
        return await self._admin.remove_member(request, node_id)

    @_route("POST", "/v1/members/<node_id>/promote", need_administration)
    async def _promote(self, request: IRequest, node_id: str) -> bytes:
        return await self._admin.promote(request, node_id)

    @_route("POST", "/v1/members/<node_id>/replace", need_administration)
    async def _replace_member(self, request: IRequest, node_id: str) -> bytes:
        return await self._admin.replace_member(request, node_id)

    @_route("PUT", "/v1/members/<node_id>/address", need_administration)
    async def _change_address(self, request: IRequest, node_id: str) -> bytes:
        return await self._admin.change_address(request, node_id)

    @_route("POST", "/v1/transfer", need_administration)
    async def _transfer(self, request: IRequest) -> bytes:
        return await self._admin.transfer(request)

    @_route("POST", "/v1/snapshot", need_administration)
    async def _snapshot(self, request: IRequest) -> bytes:
        return await self._admin.snapshot(request)

    @_route("POST", "/v1/check", need_administration)
    async def _check_writes(self, request: IRequest) -> bytes:
        return await self._admin.check_writes(request)

    @_route("GET", "/v1/backup", need_to_read_all)
    async def _save(self, request: IRequest) -> bytes:
        return await self._backup.backup(request)

    def _key_values(self) -> KeyValueApi:
        if self._store is None:
            raise ApiError(404, "not_found", "this node does not run the key-value store")
        return self._store

    @app.handle_errors(HTTPException)
    def _unrouted(self, request: IRequest, failure: Failure) -> bytes:
        error: Any = failure.value
        if isinstance(error, MethodNotAllowed):
            allowed = ", ".join(sorted(error.valid_methods or ())).encode()
            refusal = ApiError(405, "method_not_allowed", "this path does not support that method", {b"allow": allowed})
        else:
            refusal = ApiError(404, "not_found", "there is nothing at this path")
        return self._errors.reply(request, refusal)

    @app.handle_errors(Exception)
    def _failed(self, request: IRequest, failure: Failure) -> bytes:
        return self._errors.reply(request, failure.value)
