"""Plugs etcd's protocol into a node's interface for clients. gRPC has the policies and the errors of the JSON paths."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Final

import attrs

from ...._access.challenge import CHALLENGE_HEADER
from ...._http import ApiError, Head, HttpRequest, HttpResponse, LimitedSite, Policy, Route
from ....daemon import Host
from .._service import KeyValueService
from ._errors import EtcdError, translate_error
from .responses import Responder
from .routes import VERSION_POLICY, EtcdApi, wants_native

_PREFIXES: Final = (b"v3", b"v3beta", b"v3alpha")
"""The first segments of the paths of etcd's protocol. All three have the same routes."""
_STREAMS: Final = ((b"watch",), (b"lease", b"keepalive"))
"""The paths that are streams in etcd. Their errors have a form of their own."""


def add_etcd(host: Host, store: KeyValueService) -> None:
    """Serve etcd's protocol as JSON, and as gRPC if the extra is installed."""
    listener = host.listener
    responder = Responder(host.node, store, host.budget, listener.components.certificates.keys())
    api = EtcdApi(host, store, responder)
    routes = api.routes()
    for prefix in _PREFIXES:
        for path, (policy, serve) in routes.items():
            host.add_route("POST", f"/{prefix.decode()}/{path}", policy, serve)
    host.add_route("GET HEAD", "/version", VERSION_POLICY, api.version)
    listener.add_protocol(_PREFIXES, _render_error)
    policies = {tuple(path.encode().split(b"/")): policy for path, (policy, _) in routes.items()}
    listener.serve_http2 = GrpcHost(host, policies).load(store, responder)


def _translated(error: ApiError, head: Head) -> EtcdError:
    return translate_error(error.status, error.code, error.message, has_token=bool(head.header(b"authorization")))


def _render_error(error: ApiError, head: Head) -> HttpResponse | None:
    if wants_native(head):
        return None
    translated = _translated(error, head)
    if CHALLENGE_HEADER in error.headers:  # etcd's text asks for a user, and this node has none
        translated = translated._replace(detail=error.message)
    return HttpResponse(translated.status, error.header_lines, translated.body(of_stream=head.segments[1:] in _STREAMS))


@attrs.frozen
class GrpcHost:
    """What the gRPC server needs of the node.

    :param policies: by the segments of the JSON path below ``/v3/``.
    """

    _host: Host
    _policies: Mapping[tuple[bytes, ...], Policy]

    def load(self, store: KeyValueService, responder: Responder) -> Callable[[LimitedSite], object]:
        """Import gRPC, and return a function that makes a site serve it, or refuse it if the extra is missing."""
        try:
            from . import grpc
        except ImportError as error:
            reason = f"install this package with its extra grpc, and restart the node ({error})"
            return lambda site: site.refuse_http2(reason)
        admission = self._host.admission
        gate = self._host.listener.gate
        methods = grpc.Services(
            store, responder, admission, gate.check_password, gate.identify, self.not_ready
        ).methods()
        return lambda site: grpc.GrpcServer(site, self, methods)

    def not_ready(self) -> str:
        """Return why the node is not ready, or an empty string."""
        return self._host.node.metrics().not_ready

    def admit(self, head: Head) -> tuple[HttpRequest, Route]:
        """Check a call like a request for the JSON path in its head."""
        return self._host.listener.admit(head, self._policies[head.segments[1:]])

    def follow(self, request: HttpRequest, revoke: Callable[[], None]) -> Callable[[], object]:
        """Call ``revoke`` if the client's token is revoked, until the returned function is called."""
        return self._host.listener.gate.follow_call(revoke, request, revoke)

    def explain(self, error: BaseException | None, head: Head) -> EtcdError:
        """Count an error, and return etcd's form of it."""
        return _translated(self._host.listener.errors.describe(error, head), head)
