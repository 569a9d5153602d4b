"""etcd's v3 protocol over HTTP. Each request is translated into a call of the key-value service."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from typing import Any, Final

from attrs import evolve
from twisted.internet.defer import Deferred, succeed

from ...._access.admission import RequestKind
from ...._access.rights import Principal, Right
from ...._http import (
    ADMINISTER,
    HEALTH,
    MAX_JSON_BYTES,
    STATUS,
    ApiError,
    Head,
    HttpRequest,
    HttpResponse,
    Policy,
    Response,
    Stream,
    header_lines,
    read_options,
    to_json,
    write_options,
)
from ....daemon import Host
from ....errors import ConsensusError, DomainError
from ....node import Applied
from .._model import KeyValue, Range, RangeResult, Watch
from .._service import KeyValueService
from . import json, requests, responses
from .streams import WatchGroup

_VERSIONS: Final = to_json({"etcdserver": responses.SERVER_VERSION, "etcdcluster": responses.CLUSTER_VERSION})
_TINY: Final = 1 << 10
"""Longest body of a request that needs no token, or no slot."""
JSON_HEADERS: Final = header_lines({b"Content-Type": b"application/json"})
VERSION_POLICY: Final = evolve(HEALTH, body=_TINY)  # Patroni sends "{}"
_RANGE: Final = Policy(Right.READ, RequestKind.DATA, "range", MAX_JSON_BYTES, some_keys=True)
_READ_LEASE: Final = evolve(_RANGE, right=tuple(Right), label="lease")
_LEASE: Final = evolve(_READ_LEASE, right=(Right.WRITE, Right.ADMINISTER))
_TXN: Final = evolve(_RANGE, right=tuple(Right), label="txn", body=256 << 10, proposes_body=True, in_base64=True)


class EtcdApi:
    """Serves ``/v3`` for one node."""

    def __init__(self, host: Host, store: KeyValueService, responder: responses.Responder) -> None:
        self._node = host.node
        self._store = store
        self._gate = host.listener.gate
        self._errors = host.listener.errors
        self._admission = host.admission
        self._responder = responder
        self._streams = host.listener.streams

    def routes(self) -> dict[str, tuple[Policy, Callable[[HttpRequest], Any]]]:
        """Return the policy and the method for each path below ``/v3/``."""
        table = (
            ("kv/put", evolve(_TXN, right=Right.WRITE, some_keys=True, label="put"), self._put),
            (
                "kv/deleterange",
                Policy(Right.WRITE, RequestKind.DATA, "delete", MAX_JSON_BYTES, some_keys=True),
                self._delete,
            ),
            ("kv/txn", _TXN, self._txn),
            ("kv/compaction", evolve(ADMINISTER, right=(Right.ADMINISTER, Right.WRITE)), self._compact),
            ("lease/grant", _LEASE, self._grant),
            ("lease/keepalive", _LEASE, self._keep_alive),
            ("lease/revoke kv/lease/revoke", _LEASE, self._revoke),
            ("lease/timetolive kv/lease/timetolive", _READ_LEASE, self._time_to_live),
            ("kv/range", _RANGE, self.range),
            ("lease/leases kv/lease/leases", _READ_LEASE, self.leases),
            ("watch", Policy(Right.READ, RequestKind.WATCH, "watch", MAX_JSON_BYTES, some_keys=True), self.watch),
            ("cluster/member/list", evolve(HEALTH, body=_TINY), self.members),
            ("maintenance/status", evolve(STATUS, body=_TINY), self.status),
            ("auth/authenticate", Policy(None, RequestKind.PUBLIC, "other", _TINY, public=True), self.authenticate),
        )
        return {path: (policy, serve) for paths, policy, serve in table for path in paths.split()}

    # Keys and leases

    def _put(self, request: HttpRequest) -> Deferred[HttpResponse]:
        return self._execute(request, requests.PutRequest, responses.of_put)

    def _delete(self, request: HttpRequest) -> Deferred[HttpResponse]:
        return self._execute(request, requests.DeleteRangeRequest, responses.of_delete)

    def _txn(self, request: HttpRequest) -> Deferred[HttpResponse]:
        return self._execute(request, requests.TxnRequest, responses.of_txn)

    def _compact(self, request: HttpRequest) -> Deferred[HttpResponse]:
        return self._execute(request, requests.CompactionRequest, responses.header_only)

    def _grant(self, request: HttpRequest) -> Deferred[HttpResponse]:
        return self._execute(request, requests.LeaseGrantRequest, responses.of_lease)

    def _keep_alive(self, request: HttpRequest) -> Deferred[HttpResponse]:
        return self._execute(request, requests.LeaseKeepAliveRequest, responses.of_lease, json.encode_line)

    def _revoke(self, request: HttpRequest) -> Deferred[HttpResponse]:
        return self._execute(request, requests.LeaseRevokeRequest, responses.header_only)

    def _time_to_live(self, request: HttpRequest) -> Deferred[HttpResponse]:
        return self._execute(request, requests.LeaseTimeToLiveRequest, responses.of_time_to_live)

    def _execute(
        self,
        request: HttpRequest,
        kind: type[requests.CommandRequest],
        response_of: Callable[[responses.Header, Any], Mapping[str, object]],
        encode: Callable[[Mapping[str, object]], bytes] = json.encode,
    ) -> Deferred[HttpResponse]:
        """Serve a request that is one command."""

        def respond(applied: Applied[Any]) -> HttpResponse:
            response = response_of(self._responder.header(applied.result.revision), applied.result)
            return HttpResponse(200, JSON_HEADERS, encode(response))

        command = json.decode(kind, request.body).translate()
        return self._store.execute(request.principal, command, **write_options(request.head)).addCallback(respond)

    def range(self, request: HttpRequest) -> Deferred[Response]:
        """Serve ``kv/range``. Only a large response is sent in chunks."""
        message = json.decode(requests.RangeRequest, request.body)
        options = read_options(request.head)
        wanted = message.translate()
        stale = message.serializable
        if wanted == Range(wanted.key) and not stale:
            return self._get(request.principal, wanted.key, options)
        stream = self._streams.create(request)
        stale_header: responses.Header | None = None

        def encode(part: RangeResult, *, is_last: bool) -> bytes:
            header: responses.Header = {**(stale_header or self._responder.header()), "revision": part.revision}
            response = responses.of_range(header, part)
            return json.encode_part(response, "kvs", is_first=not stream.started, is_last=is_last)

        def on_part(part: RangeResult) -> Awaitable[None]:
            return stream.write(encode(part, is_last=False))

        def read(_caught_up: None = None) -> Deferred[Applied[RangeResult]]:
            nonlocal stale_header
            if stale:  # before the read, so that the term is not newer than the data
                stale_header = self._responder.header(stale=True)
            return self._store.range(request.principal, wanted, stale=stale, on_part=on_part, **options)

        def finish(applied: Applied[RangeResult]) -> bytes:
            return encode(applied.result, is_last=True)

        reading = self._store.catch_up(options.get("timeout")).addCallback(read) if stale else read()
        return stream.respond(reading.addCallback(finish))

    def _get(self, principal: Principal, key: bytes, options: dict[str, Any]) -> Deferred[Response]:
        def respond(found: tuple[KeyValue | None, int, int]) -> Response:
            kv, revision, _ = found
            result = RangeResult(revision, () if kv is None else (kv,))
            return _response(responses.of_range(self._responder.header(revision), result))

        return self._store.get(principal, key, **options).addCallback(respond)

    async def leases(self, request: HttpRequest) -> HttpResponse:
        """Serve ``lease/leases``."""

        def encode(part: Mapping[str, object], is_first: bool, is_last: bool) -> bytes:
            return json.encode_part(part, "leases", is_first=is_first, is_last=is_last)

        json.decode(requests.EmptyRequest, request.body)
        body = await self._responder.leases(request.principal, encode, **read_options(request.head))
        return HttpResponse(200, JSON_HEADERS, body)

    # Watches

    def watch(self, request: HttpRequest) -> Deferred[Response]:
        """Serve ``watch``, until the client disconnects or a watch fails."""
        watches = json.decode_watches(request.body)
        timeout = read_options(request.head).get("timeout")
        stream = self._streams.create(request, timeout=None)
        return stream.respond(Deferred.fromCoroutine(self._watch(request, watches, timeout, stream)))

    async def _watch(
        self, request: HttpRequest, watches: dict[int, Watch], timeout: float | None, stream: Stream
    ) -> bytes:
        """Write the messages of some watches, and return the last one. Either all watches are opened, or none."""
        responder = self._responder
        head = request.head

        def send(response: responses.WatchResponse) -> Awaitable[None]:
            return stream.write(json.encode_line(response))

        group = WatchGroup(request, self._admission, self._store, responder, send)

        async def start() -> None:
            first_messages: list[responses.WatchResponse] = []
            for watch_id, wanted in watches.items():
                try:
                    watcher = await group.open(watch_id, wanted, timeout)
                    first_messages.append(responder.watch_created(watch_id, watcher))
                except DomainError as error:
                    if error.reason != "invalid_range" or wants_native(head):
                        raise
                    first_messages.append(await responder.watch_refused(responses.EMPTY_RANGE))
            while first_messages:
                await group.send(first_messages.pop(0))
            for watch_id in list(group.watchers):
                _ = group.start(group.follow(watch_id))

        try:
            await group.run(start())
        except ConsensusError as error:
            if not stream.started:
                raise
            # Clients of etcd take the end of the response as the sign to watch again.
            if wants_native(head):
                return b'{"error":%b}\n' % self._errors.response(error, head).body.strip()
        return b""

    # The cluster

    def version(self, request: HttpRequest) -> Deferred[HttpResponse]:
        """Serve ``GET /version``."""
        return succeed(HttpResponse(200, JSON_HEADERS, _VERSIONS))

    def members(self, request: HttpRequest) -> Deferred[HttpResponse]:
        """Serve ``cluster/member/list``."""
        json.decode(requests.EmptyRequest, request.body)
        if not self._node.serving.membership.members:
            raise ApiError(503, "not_ready", self._node.metrics().not_ready, {b"retry-after": b"1"})
        is_authenticated = self._gate.identify(request.head) is not None
        return succeed(_response(self._responder.members(is_authenticated=is_authenticated)))

    def status(self, request: HttpRequest) -> Deferred[HttpResponse]:
        """Serve ``maintenance/status``."""
        json.decode(requests.EmptyRequest, request.body)
        return self._responder.status(read_options(request.head).get("timeout")).addCallback(_response)

    def authenticate(self, request: HttpRequest) -> Deferred[HttpResponse]:
        """Serve ``auth/authenticate``."""
        login = json.decode(requests.AuthenticateRequest, request.body)
        self._gate.check_password(request, login.name, login.password)
        return succeed(_response(self._responder.authenticated(login.password)))


def wants_native(head: Head) -> bool:
    """Return whether a request for etcd's protocol asks for the errors of ``/v1``, and for additional fields."""
    return head.header(b"x-zlayer-errors") == b"native"


def _response(response: Mapping[str, object]) -> HttpResponse:
    return HttpResponse(200, JSON_HEADERS, json.encode(response))
