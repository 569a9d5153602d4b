"""etcd's v3 protocol over HTTP. Each request is translated into a call of the key-value service."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from contextlib import ExitStack
from typing import Any, Final

from attrs import evolve
from twisted.internet.defer import CancelledError, Deferred, DeferredLock, FirstError, gatherResults, succeed
from twisted.internet.interfaces import IReactorTime
from twisted.python.failure import Failure

from ..._http import Head, HttpResponse, Response
from ..._util.admission import RequestKind, TimeBudget
from ..._util.rights import Right
from ...errors import ConsensusError, DomainError, Overloaded
from ...kv import Changes, KeyValue, KeyValueService, Range, RangeResult, Watch, Watcher
from ...kv._etcd import json, requests, responses
from ...node import Applied, ConsensusNode
from ._access import Gate, HttpRequest, Policy
from ._errors import ErrorResponses
from ._http import MAX_JSON_BYTES, ApiError, read_options, to_json, wants_native, write_options
from ._routes import ADMINISTER, HEALTH, STATUS, direct, v3
from ._streams import JSON_HEADERS, Stream, Streams

_VERSIONS: Final = to_json({"etcdserver": responses.SERVER_VERSION, "etcdcluster": responses.CLUSTER_VERSION})
_TINY: Final = 1 << 10
"""Longest body of a request that needs no token, or no slot."""
_MAX_WATCHES: Final = 20_000
"""With so many watches open at a node, a request may open only one. The others take no slot that would limit them."""
_LEASE: Final = Policy(None, RequestKind.DATA, "lease", MAX_JSON_BYTES)
_TXN: Final = Policy(None, RequestKind.DATA, "txn", 256 << 10, proposes_body=True, in_base64=True)


class EtcdApi:
    """Serves ``/v3`` for one node.

    :param budget: the event loop's time budget for clients.
    """

    def __init__(
        self,
        node: ConsensusNode,
        store: KeyValueService,
        gate: Gate,
        errors: ErrorResponses,
        clock: IReactorTime,
        budget: TimeBudget,
        responder: responses.Responder,
    ) -> None:
        self._node = node
        self._store = store
        self._gate = gate
        self._errors = errors
        self._budget = budget
        self._responder = responder
        self._streams = Streams(gate, errors, clock)

    # Keys and leases

    @v3("kv/put", evolve(_TXN, right=Right.WRITE, some_keys=True, label="put"))
    def _put(self, head: Head, principal: HttpRequest, body: bytes) -> Deferred[HttpResponse]:
        return self._execute(head, principal, body, requests.PutRequest, responses.of_put)

    @v3("kv/deleterange", Policy(Right.WRITE, RequestKind.DATA, "delete", MAX_JSON_BYTES, some_keys=True))
    def _delete(self, head: Head, principal: HttpRequest, body: bytes) -> Deferred[HttpResponse]:
        return self._execute(head, principal, body, requests.DeleteRangeRequest, responses.of_delete)

    @v3("kv/txn", _TXN)
    def _txn(self, head: Head, principal: HttpRequest, body: bytes) -> Deferred[HttpResponse]:
        return self._execute(head, principal, body, requests.TxnRequest, responses.of_txn)

    @v3("kv/compaction", evolve(ADMINISTER, right=None))
    def _compact(self, head: Head, principal: HttpRequest, body: bytes) -> Deferred[HttpResponse]:
        return self._execute(head, principal, body, requests.CompactionRequest, responses.header_only)

    @v3("lease/grant", _LEASE)
    def _grant(self, head: Head, principal: HttpRequest, body: bytes) -> Deferred[HttpResponse]:
        return self._execute(head, principal, body, requests.LeaseGrantRequest, responses.of_lease)

    @v3("lease/keepalive", _LEASE)
    def _keep_alive(self, head: Head, principal: HttpRequest, body: bytes) -> Deferred[HttpResponse]:
        return self._execute(
            head, principal, body, requests.LeaseKeepAliveRequest, responses.of_lease, json.encode_line
        )

    @v3("lease/revoke kv/lease/revoke", _LEASE)
    def _revoke(self, head: Head, principal: HttpRequest, body: bytes) -> Deferred[HttpResponse]:
        return self._execute(head, principal, body, requests.LeaseRevokeRequest, responses.header_only)

    @v3("lease/timetolive kv/lease/timetolive", _LEASE)
    def _time_to_live(self, head: Head, principal: HttpRequest, body: bytes) -> Deferred[HttpResponse]:
        return self._execute(head, principal, body, requests.LeaseTimeToLiveRequest, responses.of_time_to_live)

    def _execute(
        self,
        head: Head,
        principal: HttpRequest,
        body: bytes,
        kind: type[requests.CommandRequest],
        response_of: Callable[[responses.Header, Any], Mapping[str, object]],
        encode: Callable[[Mapping[str, object]], bytes] = json.encode,
    ) -> Deferred[HttpResponse]:
        """Serve a request that is one command."""

        def respond(applied: Applied[Any]) -> HttpResponse:
            response = response_of(self._responder.header(applied.result.revision), applied.result)
            return HttpResponse(200, JSON_HEADERS, encode(response))

        executing = self._store.execute(principal.client, json.decode(kind, body).translate(), **write_options(head))
        return executing.addCallbacks(respond, principal.log_forbidden)

    @v3("kv/range", Policy(None, RequestKind.DATA, "range", MAX_JSON_BYTES))
    def range(self, head: Head, principal: HttpRequest, body: bytes) -> Deferred[Response]:
        """Serve ``kv/range``. Only a large response is sent in chunks."""
        message, options = json.decode(requests.RangeRequest, body), read_options(head)
        request, stale = message.translate(), message.serializable
        if request == Range(request.key) and not stale:
            return self._get(head, principal, request.key, options)
        stream = self._streams.create(head, principal)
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
            return self._store.range(principal.client, request, stale=stale, on_part=on_part, **options)

        def finish(applied: Applied[RangeResult]) -> bytes:
            return encode(applied.result, is_last=True)

        reading = self._store.catch_up(options.get("timeout")).addCallback(read) if stale else read()
        return stream.respond(reading.addCallbacks(finish, principal.log_forbidden))

    def _get(self, head: Head, principal: HttpRequest, key: bytes, options: dict[str, Any]) -> Deferred[Response]:
        def respond(found: tuple[KeyValue | None, int, int]) -> Response:
            kv, revision, _ = found
            result = RangeResult(revision, () if kv is None else (kv,))
            return _response(responses.of_range(self._responder.header(revision), result))

        return self._store.get(principal.client, key, **options).addCallbacks(respond, principal.log_forbidden)

    @v3("lease/leases kv/lease/leases", _LEASE)
    def leases(self, head: Head, principal: HttpRequest, body: bytes) -> Deferred[Response]:
        """Serve ``lease/leases``."""
        json.decode(requests.EmptyRequest, body)
        options, stream = read_options(head), self._streams.create(head, principal)

        async def write() -> bytes:
            revision, ids = await self._store.leases(**options)
            parts = responses.of_leases(self._responder.header(revision), ids)
            part = next(parts)
            for following in parts:
                await stream.write(json.encode_part(part, "leases", is_first=not stream.started, is_last=False))
                await self._budget.wait(principal.client.name)
                part = following
            return json.encode_part(part, "leases", is_first=not stream.started, is_last=True)

        return stream.respond(Deferred.fromCoroutine(write()))

    # Watches

    @v3("watch", Policy(Right.READ, RequestKind.WATCH, "watch", MAX_JSON_BYTES, some_keys=True))
    def watch(self, head: Head, principal: HttpRequest, body: bytes) -> Deferred[Response]:
        """Serve ``watch``, until the client disconnects or a watch fails."""
        watches, timeout = json.decode_watches(body), read_options(head).get("timeout")
        stream = self._streams.create(head, principal, timeout=None)
        watching = Deferred.fromCoroutine(self._watch(head, principal, watches, timeout, stream))
        return stream.respond(watching.addErrback(principal.log_forbidden))

    async def _watch(
        self, head: Head, principal: HttpRequest, watches: dict[int, Watch], timeout: float | None, stream: Stream
    ) -> bytes:
        """Write the messages of some watches, and return the last one. Either all watches are opened, or none."""
        responder = self._responder
        with ExitStack() as cleanup:
            watchers: dict[int, Watcher] = {}
            first_messages: list[responses.WatchResponse] = []
            for watch_id, request in watches.items():
                if first_messages and self._store.watches >= _MAX_WATCHES:
                    raise Overloaded("watches", _MAX_WATCHES)
                try:
                    watcher = watchers[watch_id] = await self._store.watch(principal.client, request, timeout=timeout)
                except DomainError as error:
                    if error.reason != "invalid_range" or wants_native(head):
                        raise
                    first_messages.append(await responder.watch_refused(responses.EMPTY_RANGE))
                else:
                    cleanup.callback(watcher.close)
                    first_messages.append(responder.watch_created(watch_id, watcher))
            while first_messages:
                await stream.write(json.encode_line(first_messages.pop(0)))
            lock = DeferredLock()
            tasks = [Deferred.fromCoroutine(_follow(*each, stream, lock, responder)) for each in watchers.items()]
            for task in tasks:
                cleanup.callback(task.cancel)
                # gatherResults would keep the failure, in a cycle with its frames, and so the whole connection.
                _ = task.addErrback(Failure.trap, CancelledError)
            try:
                await gatherResults(tasks, consumeErrors=True).addErrback(_first_error)
            except ConsensusError as error:
                # Clients of etcd take the end of the response as the sign to watch again.
                if wants_native(head):
                    return b'{"error":%b}\n' % self._errors.response(error, head).body.strip()
        return b""

    # The cluster

    @direct("GET HEAD", "/version", evolve(HEALTH, body=_TINY))  # Patroni sends "{}"
    def version(self, _head: Head, _principal: HttpRequest, _body: bytes) -> Deferred[HttpResponse]:
        """Serve ``GET /version``."""
        return succeed(HttpResponse(200, JSON_HEADERS, _VERSIONS))

    @v3("cluster/member/list", evolve(HEALTH, body=_TINY))
    def members(self, head: Head, _principal: HttpRequest, body: bytes) -> Deferred[HttpResponse]:
        """Serve ``cluster/member/list``.

        Patroni asks for the list before it authenticates. So an unknown client gets the URLs for clients, and nothing
        else.
        """
        json.decode(requests.EmptyRequest, body)
        response = self._responder.members()
        if not response["members"]:
            raise ApiError(503, "not_ready", self._node.metrics().not_ready, {b"retry-after": b"1"})
        if self._gate.identify(head) is None:
            urls = [member["clientURLs"] for member in response["members"]]
            response = {"header": {}, "members": [{"clientURLs": each} for each in urls if each]}
        return succeed(_response(response))

    @v3("maintenance/status", evolve(STATUS, body=_TINY))
    def status(self, head: Head, _principal: HttpRequest, body: bytes) -> Deferred[HttpResponse]:
        """Serve ``maintenance/status``."""
        json.decode(requests.EmptyRequest, body)
        return self._responder.status(read_options(head).get("timeout")).addCallback(_response)

    @v3("auth/authenticate", Policy(None, RequestKind.PUBLIC, "other", _TINY, public=True))
    def authenticate(self, head: Head, principal: HttpRequest, body: bytes) -> Deferred[HttpResponse]:
        """Serve ``auth/authenticate``."""
        request = json.decode(requests.AuthenticateRequest, body)
        self._gate.check_password(principal, request.name, request.password)
        return succeed(_response(self._responder.authenticated(request.password)))


async def _follow(
    watch_id: int, watcher: Watcher, stream: Stream, lock: DeferredLock, responder: responses.Responder
) -> None:
    """Write the messages of one watch, until it is compacted.

    :param lock: shared by the watches of the stream, so that none takes events while the client does not read.
    """

    def send(changes: Changes) -> Awaitable[None]:
        return stream.write(json.encode_line(responder.watch_changes(watch_id, changes)))

    try:
        await watcher.forward(send, lock)
    except DomainError as error:
        if error.reason != "compacted":
            raise
        async with lock:
            await stream.write(json.encode_line(responder.watch_canceled(watch_id, error.details["oldest"])))


def _first_error(failure: Failure) -> Failure:
    assert isinstance(failure.value, FirstError)
    return failure.value.subFailure


def _response(response: Mapping[str, object]) -> HttpResponse:
    return HttpResponse(200, JSON_HEADERS, json.encode(response))
