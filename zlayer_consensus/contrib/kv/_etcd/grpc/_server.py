"""Serves gRPC on the connections of a site that start with HTTP/2's preface."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from traceback import clear_frames
from typing import Final, Protocol
from weakref import proxy

from twisted.internet.defer import CancelledError, Deferred, succeed
from twisted.internet.interfaces import IDelayedCall
from twisted.internet.task import deferLater
from twisted.logger import Logger
from twisted.python.failure import Failure

from ....._access.admission import RequestKind
from ....._access.rights import NOBODY
from ....._http import Connection, Head, HttpRequest, LimitedSite, Route
from .....errors import DomainError, Overloaded
from .._errors import Code, EtcdError
from ._call import Call, GrpcError, Method
from ._connection import Http2Connection

_CHECK_SECONDS: Final = 1.0
"""How often the server checks that the node is ready, while it has connections."""
_DRAIN_SECONDS: Final = 2.0
"""How long a node that stops waits for open calls."""
_LAST_MESSAGES_SECONDS: Final = 1.0
"""How long an endless call may take for its last messages."""
_POLL_SECONDS: Final = 0.01
_STOPPING: Final = "the node is stopping"

_log = Logger()


class Host(Protocol):
    """What the server needs of the node. Each head has the segments of the path that its method is like."""

    def not_ready(self) -> str:
        """Return why the node cannot serve, or an empty string. An ordinary election is no reason."""

    def admit(self, head: Head) -> tuple[HttpRequest, Route]:
        """Identify the client of a call, and raise if it lacks the right."""

    def follow(self, request: HttpRequest, revoke: Callable[[], None]) -> Callable[[], object]:
        """Call ``revoke`` if the client's token is revoked, until the returned function is called."""

    def explain(self, error: BaseException | None, head: Head) -> EtcdError:
        """Count an error, log it if it is a bug, and return etcd's form of it."""


class GrpcServer:
    """Takes over the HTTP/2 connections of a site.

    Go's client never repeats a write that has failed, and keeps using a member that responds. So a node that cannot
    serve sends its clients away, and accepts no new ones.

    :param methods: by their paths, such as ``/etcdserverpb.KV/Put``.
    """

    def __init__(self, site: LimitedSite, host: Host, methods: Mapping[bytes, Method]) -> None:
        self._site = site
        self._host = host
        self._methods = methods
        self._clock = site.reactor
        self._connections: dict[Http2Connection, None] = {}
        self._sent_away: dict[Http2Connection, None] = {}
        self._timer: IDelayedCall | None = None
        site.http2 = self._connect
        site.drain = self._drain

    def _connect(self, link: Connection) -> Http2Connection | str:
        if reason := _STOPPING if self._site.stopping else self._host.not_ready():
            return reason
        connection = Http2Connection(link, self._open_call)
        link.on_close = partial(self._closed, connection)
        self._connections[connection] = None
        if self._timer is None:
            self._timer = self._clock.callLater(_CHECK_SECONDS, self._check)
        return connection

    def _closed(self, connection: Http2Connection) -> None:
        self._connections.pop(connection, None)
        self._sent_away.pop(connection, None)
        if self._timer is not None and not self._connections:
            self._timer.cancel()
            self._timer = None

    # Calls

    def _open_call(self, connection: Http2Connection, stream_id: int, headers: dict[bytes, list[bytes]]) -> None:
        # Weakly, because a cancelled call stays in a cycle until the next collection of garbage.
        path = headers[b":path"][0]
        transport = proxy(connection.transport)
        method = self._methods.get(path)
        if method is None:
            service, _, name = path.decode("latin-1").lstrip("/").partition("/")
            self._site.count_request("other", 400, 0.0)
            connection.send_status(stream_id, Code.UNIMPLEMENTED, f"unknown method {name} for service {service}")
            return
        if b"token" in headers:
            headers[b"authorization"] = headers[b"token"]
        head = Head(b"POST", path, (b"v3", *method.like.encode().split(b"/")), headers, transport, transport.getPeer())
        try:
            admitted, route = self._host.admit(head)
        except Exception as error:  # explain distinguishes refusals from bugs
            refusal = self._host.explain(error, head)
            self._site.count_request("other", refusal.status, 0.0)
            connection.send_status(stream_id, refusal.code, refusal.message)
            return
        if method.endless:
            route = route._replace(kind=RequestKind.WATCH)
        call = Call(connection, stream_id, admitted, route)
        connection.add(stream_id, call)
        if admitted.principal is not NOBODY:
            connection.keep_open()
        self._site.calls += 1
        unfollow = self._host.follow(admitted, call.revoke)
        call.task = task = Deferred.fromCoroutine(self._run(call, method))
        _ = task.addErrback(admitted.log_forbidden).addBoth(self._call_ended, call, unfollow)
        if call.ended:
            task.cancel()

    async def _run(self, call: Call, method: Method) -> None:
        call.start()
        try:
            await call.enter()
        except Overloaded as error:
            self._host.explain(error, call.head)  # counts it
            call.turn_away(str(error))
        if call.ended:
            return

        last = await method.serve(call)
        if last is not None:
            sending = call.send(last)
            del last  # the call has a copy, which counts towards the limit on memory
            await sending

    def _call_ended(self, failure: Failure | None, call: Call, unfollow: Callable[[], object]) -> None:
        unfollow()
        call.release()
        self._site.calls -= 1
        if failure is None:
            call.finish(Code.OK)
        elif isinstance(failure.value, GrpcError):
            call.finish(failure.value.code, failure.value.message)
        elif not (call.ended and failure.check(CancelledError)):
            error = self._host.explain(failure.value, call.head)
            if call.endless and error.code == Code.UNAVAILABLE:
                _interrupt(call, error.detail or error.message)
            elif error.detail and failure.check(DomainError):  # a limit that etcd lacks, so no client knows the text
                call.finish(error.code, f"{error.message}: {error.detail}")
            else:
                call.finish(error.code, error.message)
        if failure is not None and failure.value is not None:
            clear_frames(failure.value.__traceback__)  # they are in a cycle, and may have large messages

    # Sending clients away

    def _check(self) -> None:
        self._timer = self._clock.callLater(_CHECK_SECONDS, self._check)
        if reason := self._host.not_ready():
            self._send_away(reason)

    def _send_away(self, reason: str) -> None:
        if self._connections:
            text = "Sending the gRPC clients on {count} connections to other nodes: {reason}"
            _log.info(text, count=len(self._connections), reason=reason)
        for connection in self._connections:
            self._site.admission.budget.later(partial(self._go_away, connection, reason), urgent=True)
        self._sent_away |= self._connections
        self._connections.clear()

    def _go_away(self, connection: Http2Connection, reason: str) -> None:
        connection.go_away(reason)
        for call in connection.calls.values():
            if isinstance(call, Call) and call.endless:
                self._site.admission.budget.later(partial(self._end_call, call, reason), caller=connection.network)

    def _end_call(self, call: Call, reason: str) -> None:
        sent = succeed(None) if call.on_send_away is None else Deferred.fromCoroutine(call.on_send_away())
        _ = sent.addTimeout(_LAST_MESSAGES_SECONDS, self._clock).addBoth(lambda _: _interrupt(call, reason))

    async def _drain(self) -> None:
        self._send_away(_STOPPING)
        end = self._clock.seconds() + _DRAIN_SECONDS
        while self._clock.seconds() < end and not all(each.is_drained for each in self._sent_away):
            await deferLater(self._clock, _POLL_SECONDS)


def _interrupt(call: Call, reason: str) -> None:
    """End an endless call so that Go's client resumes it. After etcd's text for "no leader", it would give up."""
    call.finish(Code.UNAVAILABLE, f"this node cannot continue the call: {reason}")
