"""etcd's v3 protocol over HTTP. Each request is translated into a call of the key-value service."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection
from contextlib import ExitStack
from functools import partial
from typing import Any, Final

from attrs import evolve
from twisted.internet.defer import Deferred, DeferredLock, FirstError, gatherResults, succeed
from twisted.internet.interfaces import IReactorTime
from twisted.logger import Logger
from twisted.python.failure import Failure

from ... import etcd
from ...admission import Kind, RefusalLog, Turns
from ...errors import ConsensusError, DomainError, Overloaded
from ...kv import Changes, Command, KeyValue, KeyValueService, Range, RangeResult, Right, Watcher
from ...node import Applied, ConsensusNode
from ...raft import Member
from ...web import Head, HttpResponse, Response
from ._access import Gate, Policy, Principal
from ._errors import ErrorResponses
from ._http import MAX_JSON_BYTES, ApiError, read_options, to_json, wants_native, write_options
from ._routes import ADMINISTER, HEALTH, STATUS, direct, v3
from ._streams import JSON_HEADERS, STALL_TIMEOUT, Stream

_VERSIONS: Final = to_json({"etcdserver": etcd.SERVER_VERSION, "etcdcluster": etcd.CLUSTER_VERSION})
_TINY: Final = 1 << 10
"""Longest body of a request that needs no token, or no slot."""
_MAX_WATCHES: Final = 20_000
"""With so many watches open at a node, a request may open only one. The others take no slot that would limit them."""
_LEASE: Final = Policy(None, Kind.DATA, "lease", MAX_JSON_BYTES)
_TXN: Final = Policy(None, Kind.DATA, "txn", 256 << 10, proposes_body=True, in_base64=True)

_log = Logger()


class EtcdApi:
    """Serves ``/v3`` for one node.

    :param turns: the event loop's time budget for clients.
    :param secure: the listeners that use TLS, of ``peer`` and ``client``.
    """

    def __init__(
        self,
        node: ConsensusNode,
        store: KeyValueService,
        gate: Gate,
        errors: ErrorResponses,
        clock: IReactorTime,
        turns: Turns,
        secure: Collection[str],
    ) -> None:
        self._node = node
        self._store = store
        self._gate = gate
        self._errors = errors
        self._clock = clock
        self._turns = turns
        self._secure = secure
        self._aborts = RefusalLog(_log, clock.seconds)

    def _encoder(self, head: Head, *, stale: bool = False) -> etcd.Encoder:
        """Return the encoder for a response at this moment.

        :param stale: whether the response shows this node's own state. It then has the term of that state. Patroni
            distrusts a node whose term is lower than one it has seen. A lagging node learns the new term before it
            gets the entries, so with its current term it would pass off old data as new.
        """
        node = self._node
        return etcd.Encoder(
            node.cluster_id, node.node_id, node.applied_term if stale else node.term, wants_native(head)
        )

    def _stream(self, head: Head, principal: Principal, timeout: float | None = STALL_TIMEOUT) -> Stream:
        on_start = partial(self._gate.follow_stream, head, principal)
        return Stream(self._clock, on_start, partial(self._aborted, head), lambda: principal.is_revoked, timeout)

    def _aborted(self, head: Head, error: BaseException | None) -> None:
        if not isinstance(error, TimeoutError):
            self._errors.response(error, head)  # counts the error, and logs a bug
        text = "Aborted a long response to {client}, who has to ask again: {reason}"
        self._aborts.log(text, client=head.caller, reason=str(error))

    # Keys and leases

    @v3("kv/put", evolve(_TXN, right=Right.WRITE, some_keys=True, label="put"))
    def _put(self, head: Head, principal: Principal, body: bytes) -> Deferred[HttpResponse]:
        return self._execute(head, principal, etcd.parse_put(body), etcd.Encoder.operation)

    @v3("kv/deleterange", Policy(Right.WRITE, Kind.DATA, "delete", MAX_JSON_BYTES, some_keys=True))
    def _delete(self, head: Head, principal: Principal, body: bytes) -> Deferred[HttpResponse]:
        return self._execute(head, principal, etcd.parse_delete(body), etcd.Encoder.operation)

    @v3("kv/txn", _TXN)
    def _txn(self, head: Head, principal: Principal, body: bytes) -> Deferred[HttpResponse]:
        return self._execute(head, principal, etcd.parse_txn(body), etcd.Encoder.operation)

    @v3("kv/compaction", ADMINISTER)
    def _compact(self, head: Head, principal: Principal, body: bytes) -> Deferred[HttpResponse]:
        return self._execute(head, principal, etcd.parse_compaction(body), etcd.Encoder.compaction)

    @v3("kv/history", ADMINISTER)
    def _resize_history(self, head: Head, principal: Principal, body: bytes) -> Deferred[HttpResponse]:
        return self._execute(head, principal, etcd.parse_history(body), etcd.Encoder.history)

    @v3("lease/grant", _LEASE)
    def _grant(self, head: Head, principal: Principal, body: bytes) -> Deferred[HttpResponse]:
        return self._execute(head, principal, etcd.parse_grant(body), etcd.Encoder.grant)

    @v3("lease/keepalive", _LEASE)
    def _keep_alive(self, head: Head, principal: Principal, body: bytes) -> Deferred[HttpResponse]:
        return self._execute(head, principal, etcd.parse_keep_alive(body), etcd.Encoder.keep_alive)

    @v3("lease/revoke kv/lease/revoke", _LEASE)
    def _revoke(self, head: Head, principal: Principal, body: bytes) -> Deferred[HttpResponse]:
        return self._execute(head, principal, etcd.parse_revoke(body), etcd.Encoder.revoke)

    @v3("lease/timetolive kv/lease/timetolive", _LEASE)
    def _time_to_live(self, head: Head, principal: Principal, body: bytes) -> Deferred[HttpResponse]:
        return self._execute(head, principal, etcd.parse_time_to_live(body), etcd.Encoder.time_to_live)

    def _execute(
        self, head: Head, principal: Principal, command: Command, encode: Callable[[etcd.Encoder, Any], bytes]
    ) -> Deferred[HttpResponse]:
        """Serve a request that is one command.

        :param encode: the method of the encoder for its result.
        """

        def respond(applied: Applied[Any]) -> HttpResponse:
            return HttpResponse(200, JSON_HEADERS, encode(self._encoder(head), applied.result))

        executing = self._store.execute(principal.client, command, **write_options(head))
        return executing.addCallbacks(respond, principal.log_forbidden)

    @v3("kv/range", Policy(None, Kind.DATA, "range", MAX_JSON_BYTES))
    def range(self, head: Head, principal: Principal, body: bytes) -> Deferred[Response]:
        """Serve ``kv/range``. Only a large response is sent in chunks."""
        (request, stale), options = etcd.parse_range(body), read_options(head)
        if request == Range(request.key) and not stale:
            return self._get(head, principal, request.key, options)
        stream = self._stream(head, principal)
        stale_encoder: etcd.Encoder | None = None

        def on_part(part: RangeResult) -> Awaitable[None]:
            encoder = stale_encoder or self._encoder(head)
            return stream.write(encoder.range_part(part, is_first=not stream.started))

        def read(_caught_up: None = None) -> Deferred[Applied[RangeResult]]:
            nonlocal stale_encoder
            if stale:  # before the read, so that the term is not newer than the data
                stale_encoder = self._encoder(head, stale=True)
            return self._store.range(principal.client, request, stale=stale, on_part=on_part, **options)

        def finish(applied: Applied[RangeResult]) -> bytes:
            encoder = stale_encoder or self._encoder(head)
            return encoder.range_end(applied.result) if stream.started else encoder.operation(applied.result)

        reading = self._store.catch_up(options.get("timeout")).addCallback(read) if stale else read()
        return stream.respond(reading.addCallbacks(finish, principal.log_forbidden))

    def _get(self, head: Head, principal: Principal, key: bytes, options: dict[str, Any]) -> Deferred[Response]:
        def respond(found: tuple[KeyValue | None, int, int]) -> Response:
            kv, revision, _ = found
            result = RangeResult(revision, () if kv is None else (kv,))
            return HttpResponse(200, JSON_HEADERS, self._encoder(head).operation(result))

        return self._store.get(principal.client, key, **options).addCallbacks(respond, principal.log_forbidden)

    @v3("lease/leases kv/lease/leases", _LEASE)
    def leases(self, head: Head, principal: Principal, body: bytes) -> Deferred[Response]:
        """Serve ``lease/leases``."""
        etcd.parse_empty(body)
        options, stream = read_options(head), self._stream(head, principal)

        async def write() -> bytes:
            revision, ids = await self._store.leases(**options)
            for part, is_last in self._encoder(head).leases(revision, ids):
                if is_last:
                    break
                await stream.write(part)
                await self._turns.wait(principal.client.name)
            return part

        return stream.respond(Deferred.fromCoroutine(write()))

    # Watches

    @v3("watch", Policy(Right.READ, Kind.WATCH, "watch", MAX_JSON_BYTES, some_keys=True))
    def watch(self, head: Head, principal: Principal, body: bytes) -> Deferred[Response]:
        """Serve ``watch``, until the client disconnects or a watch fails."""
        requests, timeout = etcd.parse_watch(body), read_options(head).get("timeout")
        stream = self._stream(head, principal, timeout=None)
        watching = Deferred.fromCoroutine(self._watch(head, principal, requests, timeout, stream))
        return stream.respond(watching.addErrback(principal.log_forbidden))

    async def _watch(
        self, head: Head, principal: Principal, requests: list[etcd.WatchRequest], timeout: float | None, stream: Stream
    ) -> bytes:
        """Write the messages of some watches, and return the last one. Either all watches are opened, or none."""
        encoder = partial(self._encoder, head, stale=True)
        with ExitStack() as cleanup:
            watchers: dict[int, Watcher] = {}
            first_messages: list[bytes] = []
            for request, watch_id in requests:
                if first_messages and self._store.watches >= _MAX_WATCHES:
                    raise Overloaded("watches", _MAX_WATCHES)
                try:
                    watcher = watchers[watch_id] = await self._store.watch(principal.client, request, timeout=timeout)
                except DomainError as error:
                    if error.reason != "invalid_range" or wants_native(head):
                        raise
                    first_messages.append(encoder().watch_of_nothing(await self._revision(timeout)))
                else:
                    cleanup.callback(watcher.close)
                    first_messages.append(encoder().watch_created(watcher.revision, watch_id))
            while first_messages:
                await stream.write(first_messages.pop(0))
            lock = DeferredLock()
            tasks = [Deferred.fromCoroutine(_follow(*each, stream, lock, encoder)) for each in watchers.items()]
            for task in tasks:
                cleanup.callback(task.cancel)
            try:
                await gatherResults(tasks, consumeErrors=True).addErrback(_first_error)
            except ConsensusError as error:
                # Clients of etcd take the end of the response as the sign to watch again.
                if wants_native(head):
                    return b'{"error":%b}\n' % self._errors.response(error, head).body.strip()
        return b""

    def _revision(self, timeout: float | None) -> Deferred[int]:
        return self._node.read_state(lambda machine: machine.revision, timeout, linearizable=False)

    # The cluster

    @direct("GET HEAD", "/version", evolve(HEALTH, body=_TINY))  # Patroni sends "{}"
    def version(self, _head: Head, _principal: Principal, _body: bytes) -> Deferred[HttpResponse]:
        """Serve ``GET /version``."""
        return _json(_VERSIONS)

    @v3("cluster/member/list", evolve(HEALTH, body=_TINY))
    def members(self, head: Head, _principal: Principal, body: bytes) -> Deferred[HttpResponse]:
        """Serve ``cluster/member/list``.

        Patroni asks for the list before it authenticates. So an unknown client gets the URLs for clients, and nothing
        else.
        """
        etcd.parse_empty(body)
        members = [member for _, member in sorted(self._node.membership.members.items())]
        if not members:
            raise ApiError(503, "not_ready", self._node.metrics().not_ready, {b"retry-after": b"1"})
        if self._gate.identify(head) is None:
            urls = [self._urls("client", each.client_address) for each in members if each.client_address]
            return _json(to_json({"header": {}, "members": [{"clientURLs": each} for each in urls]}))
        return _json(self._encoder(head).message({"members": [self._member(each) for each in members]}))

    def _member(self, member: Member) -> dict[str, object]:
        return {
            "ID": member.node_id,
            "name": member.name,
            "peerURLs": self._urls("peer", member.peer_address),
            "clientURLs": self._urls("client", member.client_address),
            "isLearner": member.node_id in self._node.learner_ids,
        }

    def _urls(self, listener: str, address: str) -> list[str]:
        return [f"{'https' if listener in self._secure else 'http'}://{address}"] if address else []

    @v3("maintenance/status", evolve(STATUS, body=_TINY))
    def status(self, head: Head, _principal: Principal, body: bytes) -> Deferred[HttpResponse]:
        """Serve ``maintenance/status``."""
        etcd.parse_empty(body)

        def read(machine: Any) -> HttpResponse:
            metrics = self._node.metrics()
            fields = {
                "version": etcd.SERVER_VERSION,
                "dbSize": max(1, machine.memory_bytes),  # clients expect the field, also of an empty store
                "leader": metrics.leader_id,
                "raftIndex": metrics.commit_index,
                "raftTerm": metrics.term,
                "raftAppliedIndex": metrics.last_applied,
                "errors": [] if metrics.leader_id else ["etcdserver: no leader"],
                "dbSizeInUse": max(1, machine.memory_bytes),
                "isLearner": metrics.node_id in self._node.learner_ids,
            }
            return HttpResponse(200, JSON_HEADERS, self._encoder(head).message(fields, machine.revision))

        return self._node.read_state(read, read_options(head).get("timeout"), linearizable=False)

    @v3("auth/authenticate", Policy(None, Kind.PUBLIC, "other", _TINY, public=True))
    def authenticate(self, head: Head, principal: Principal, body: bytes) -> Deferred[HttpResponse]:
        """Serve ``auth/authenticate``.

        The password is the client's token, and is returned as it is. So it works at every node, and after restarts.
        """
        name, password = etcd.parse_authenticate(body)
        self._gate.check_password(principal, name, password)
        return _json(self._encoder(head).message({"token": password.strip()}))


async def _follow(
    watch_id: int, watcher: Watcher, stream: Stream, lock: DeferredLock, encoder: Callable[[], etcd.Encoder]
) -> None:
    """Write the messages of one watch, until it is compacted.

    :param lock: shared by the watches of the stream, so that none takes events while the client does not read.
    """

    def send(changes: Changes) -> Awaitable[None]:
        return stream.write(encoder().watch_changes(changes, watch_id))

    try:
        await watcher.forward(send, lock)
    except DomainError as error:
        if error.reason != "compacted":
            raise
        async with lock:
            await stream.write(encoder().watch_compacted(error.details["oldest"], watch_id))


def _first_error(failure: Failure) -> Failure:
    assert isinstance(failure.value, FirstError)
    return failure.value.subFailure


def _json(body: bytes) -> Deferred[HttpResponse]:
    return succeed(HttpResponse(200, JSON_HEADERS, body))
