"""The endpoint of our own clients: batches of commands and queries, for any application."""

from __future__ import annotations

import sys
from collections import defaultdict, deque
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, Final, Protocol, TypeVar

from twisted.internet.defer import CancelledError, Deferred, maybeDeferred
from twisted.internet.interfaces import IDelayedCall, IReactorTime
from twisted.python.failure import Failure

from ..._encoding.calls import (
    ANY_IN_JSON,
    CONTENT_TYPE,
    MAX_REPLY_BYTES,
    NOT_YET,
    PART,
    RESULT,
    WAIT_HEADER,
    WAIT_SECONDS,
    Call,
    CallKind,
    Reply,
    decode_calls,
    encode_error,
    encode_frame,
)
from ..._http import BATCH_LABEL, ApiError, HttpRequest, LimitedSite, Options, Policy, Response, Stream, text_of
from ..._util.admission import Admission, RequestKind, in_turns
from ..._util.rights import Principal, Right
from ...errors import ConversionError, DomainError, InternalError, Overloaded, RequestRefused, ResultUnavailable
from ...node import Applied, ConsensusNode
from ._application import ApplicationCalls
from ._errors import ErrorResponses
from ._streams import Streams

_FRAME_BYTES: Final = 256 << 10
"""Replies of this size together are sent at once. No further call of the batch starts until that is possible."""
_FRAME_SECONDS: Final = 0.01
"""How long a reply waits for the others of its batch."""
_ALIVE_SECONDS: Final = 1.0
"""Seconds between the empty frames that tell a client that its queries are still running."""
_WAIT_HEADER: Final = WAIT_HEADER.lower().encode()
_LABELS: Final = {CallKind.COMMAND: "propose", CallKind.WAIT: "wait"}

CALLS: Final = Policy(
    tuple(Right), RequestKind.DATA, BATCH_LABEL, 256 << 10, some_keys=True, proposes_body=True, in_base64=True
)
"""The limit for a proposal in base64 leaves room for the rest of a call, and applies only to clients that may write."""

_T = TypeVar("_T")
OnPart = Callable[[bytes], Awaitable[object]]


class CallHandler(Protocol):
    """Decodes, checks and executes the calls of one application. That includes the client's rights and its session."""

    name: str
    """The name by which clients ask for the application."""

    def propose(
        self, client: Principal, data: bytes, *, session: int, sequence: int, timeout: float
    ) -> Awaitable[Applied[bytes]]:
        """Execute a command. A ``DomainError`` other than ``CommandRefused`` must be its result."""

    def query(self, client: Principal, data: bytes, *, timeout: float, on_part: OnPart) -> Awaitable[bytes]:
        """Execute a query on this node's state, which is as recent as the client has asked for.

        :param on_part: sends a part of a large result in advance.
        """


class CallsApi:
    """Serves ``/v1/calls`` for one node.

    :param admission: provides a slot for each call.
    :param site: counts the calls; None in another program's site.
    """

    def __init__(
        self,
        node: ConsensusNode,
        handler: CallHandler,
        json_handler: CallHandler | None,
        streams: Streams,
        errors: ErrorResponses,
        clock: IReactorTime,
        admission: Admission,
        site: LimitedSite | None,
    ) -> None:
        self._node = node
        self._name = handler.name
        self._handlers = {handler.name.encode(): handler, b"*": handler, ANY_IN_JSON.encode(): json_handler}
        self._streams = streams
        self._errors = errors
        self._clock = clock
        self._admission = admission
        self._budget = admission.budget
        self._site = site

    def serve(self, request: HttpRequest) -> Deferred[Response]:
        """Serve ``POST /v1/calls``."""
        head = request.head
        if b"?" in head.target:
            Options(head.target, ())
        wanted, name = head.header(b"x-zlayer-application") or b"", self._name
        if (handler := self._handlers.get(wanted)) is None:
            message = f"this client is for the application {text_of(wanted)}, but the cluster runs {name!r}"
            if wanted in self._handlers:
                message = f"the application {name!r} has no commands and queries that clients can send in JSON"
            raise ApiError(409, "other_application", message, application=name)
        try:
            calls = decode_calls(request.body)
            longest_wait_ms = _longest_wait_ms(head.header(_WAIT_HEADER))
        except ValueError as error:
            raise ApiError(400, "invalid_calls", f"the body is not a batch of calls: {error}") from None
        stream = self._streams.create(request, content_type=CONTENT_TYPE.encode())
        replies = _Replies(len(calls), self._clock, self._site)
        groups: dict[tuple[CallKind, int], deque[tuple[int, Call]]] = defaultdict(deque)
        for position, call in enumerate(calls):
            wait_ms = 0 if call.kind is CallKind.COMMAND else min(call.timeout_ms, longest_wait_ms)
            groups[call.kind, wait_ms].append((position, call))
        for (_, wait_ms), group in groups.items():
            replies.calls.append(Deferred.fromCoroutine(self._start(handler, request, replies, group, wait_ms / 1000)))

        def cancel_unfinished(result: _T) -> _T:
            if replies.unfinished:
                _ = in_turns(self._budget, replies.calls, Deferred.cancel, request.principal.name)
            return result

        return stream.respond(replies.send(stream).addBoth(cancel_unfinished))

    async def _start(
        self, handler: CallHandler, request: HttpRequest, replies: _Replies, calls: deque[tuple[int, Call]], wait: float
    ) -> None:
        """Start calls of one kind, one after the other. That is much cheaper than a coroutine for each.

        :param wait: the seconds for which queries wait, together, for the leader or for a state that can be read.
        """
        seconds, site, client, kind = self._clock.seconds, self._site, request.principal, calls[0][1].kind
        started, label, holder = seconds(), _LABELS.get(kind, "query"), request.client

        def ended(outcome: Any, position: int, has_slot: bool = True) -> None:
            if position and has_slot:
                self._admission.leave(RequestKind.DATA, holder)
            if not isinstance(outcome, Failure):
                log_index, data = outcome if kind is CallKind.COMMAND else (0, outcome)
                reply = Reply(position, NOT_YET, b"", 0) if data is None else Reply(position, RESULT, data, log_index)
                if len(reply.data) > MAX_REPLY_BYTES:
                    reply = Reply(position, *self._encode_error(request, _too_large(reply)), 0)
            elif replies.has_ended and outcome.check(CancelledError):
                return
            else:  # a defect, too, fails only this call
                reply = Reply(position, *self._encode_error(request, outcome.value), 0)
            if site is not None:
                site.count_request(label, reply.status, seconds() - started)
            replies.add(reply)

        for position, call in list(calls):  # the first has the request's slot
            try:
                if position:
                    self._admission.enter(RequestKind.DATA, holder)
            except Overloaded as error:
                calls.remove((position, call))
                ended(Failure(error), position, has_slot=False)
        try:
            if calls and kind in (CallKind.QUERY, CallKind.WAIT):
                await self._node.ensure_linearizable(timeout=wait)
            elif calls and kind is CallKind.STALE_QUERY:
                await self._node.read_state(lambda _: None, timeout=wait, stale=True)
            while calls:
                # A first command, such as a keepalive, has the request's turn, and does not queue behind other batches.
                if (calls[0][0] or kind is not CallKind.COMMAND) and (replies.is_full or self._budget.over):
                    await self._wait(client, replies)
                position, call = calls.popleft()
                timeout = max(0.001, started + call.timeout_ms / 1000 - seconds())
                running = maybeDeferred(self._execute, handler, request, replies, position, call, timeout)
                replies.calls.append(running.addBoth(ended, position))
            if kind in (CallKind.QUERY, CallKind.STALE_QUERY):
                replies.keep_alive(seconds() - started)
        except Exception:  # of a wait
            failure = Failure()
            for position, _ in calls:
                ended(failure, position)

    def _execute(
        self, handler: CallHandler, request: HttpRequest, replies: _Replies, position: int, call: Call, timeout: float
    ) -> Any:
        client = request.principal
        if call.kind is CallKind.WAIT:
            return self._wait_until_true(handler, request, call.data, min(timeout, WAIT_SECONDS))
        if call.kind is CallKind.COMMAND:
            return handler.propose(client, call.data, session=call.session, sequence=call.sequence, timeout=timeout)
        on_part = partial(self._send_part, client, replies, position)
        return handler.query(client, call.data, timeout=timeout, on_part=on_part)

    async def _wait_until_true(
        self, handler: CallHandler, request: HttpRequest, data: bytes, seconds: float
    ) -> bytes | None:
        """Return the first true result of a query, or None if there is none in time."""
        if not isinstance(handler, ApplicationCalls):
            raise RequestRefused("invalid_calls", "only a query in the application's own encoding can be waited for")
        with self._admission.slot(RequestKind.WATCH, request.client):
            return await handler.wait(request.principal, data).addTimeout(seconds, self._clock, _not_yet)

    async def _send_part(self, client: Principal, replies: _Replies, position: int, data: bytes) -> None:
        replies.add(Reply(position, PART, data, 0))
        del data  # it has to be freed once it is written
        await self._wait(client, replies)

    async def _wait(self, client: Principal, replies: _Replies) -> None:
        """Wait for a turn of the event loop in which the response has room for a result."""
        await self._budget.wait(client.name)
        while replies.is_full:
            await replies.room()
            await self._budget.wait(client.name)

    def _encode_error(self, request: HttpRequest, error: Any) -> tuple[int, bytes]:
        described = self._errors.describe(error, request.head)
        code, attributes = described.code, described.attributes
        if isinstance(error, RequestRefused | DomainError) and error.reason == "forbidden":
            request.refused(described)
        if isinstance(error, DomainError):  # its class tells the client whether the command was applied
            code, attributes = error.code, {"reason": error.reason, "message": error.message, "details": error.details}
        try:
            return described.status, encode_error(code, described.message, attributes)
        except ConversionError:
            return InternalError.http_status, encode_error(InternalError.code, str(InternalError()), {})


def _too_large(reply: Reply) -> Exception:
    problem = f"it has {len(reply.data):,} bytes, and a client takes at most {MAX_REPLY_BYTES:,}"
    if reply.log_index:
        return ResultUnavailable(reply.log_index, problem)
    return ConversionError("result", "declared", problem)


def _not_yet(result: Any, _seconds: float) -> Any:
    return None if isinstance(result, Failure) and result.check(CancelledError) else result


def _longest_wait_ms(header: bytes | None) -> int:
    if header is None:
        return sys.maxsize
    if not header.isdigit() or len(header) > 9 or not int(header):
        raise ValueError(f"{WAIT_HEADER} must be a positive number")
    return int(header)


class _Replies:
    """The replies to one batch that have not been written yet.

    :param count: the number of calls.
    """

    def __init__(self, count: int, clock: IReactorTime, site: LimitedSite | None) -> None:
        self.has_ended = False
        self.unfinished = count
        self.calls: list[Deferred[Any]] = []
        """What has been started for the batch, and has to be cancelled if the response ends early."""
        self._clock = clock
        self._site = site
        self._replies: list[Reply] = []
        self._size = 0
        self._keeps_alive = False
        self._timer: IDelayedCall | None = None
        self._sending: Deferred[bytes] | None = None
        self._due: Deferred[None] | None = None
        self._waiting: list[Deferred[None]] = []

    @property
    def is_full(self) -> bool:
        """Whether the client has to read before more results should be produced."""
        return self._size >= _FRAME_BYTES

    def room(self) -> Deferred[None]:
        """Wait until the replies have been written."""
        self._waiting.append(Deferred())
        return self._waiting[-1]

    def add(self, reply: Reply) -> None:
        """Send a reply: at once if it is the last one or large, and otherwise soon."""
        if self.has_ended:
            return
        self._replies.append(reply)
        self._size += len(reply.data)
        self.unfinished -= reply.status != PART
        if self.is_full or not self.unfinished:
            self._wake()
            if self.is_full and self._site is not None:  # commands cannot wait with their results
                self._site.admission.keep(self, self._size)
        elif self._timer is None:
            self._timer = self._clock.callLater(_FRAME_SECONDS, self._wake)
        elif len(self._replies) == 1 and self._timer.active():  # it was for an empty frame
            self._timer.reset(_FRAME_SECONDS)

    def keep_alive(self, silent_for: float = 0.0) -> None:
        """From now on, send a frame at intervals even if it is empty, so that the client does not give up."""
        self._keeps_alive = True
        if self._timer is None and self.unfinished and not self.has_ended:
            self._timer = self._clock.callLater(max(0.0, _ALIVE_SECONDS - silent_for), self._wake)

    def forfeit(self) -> None:
        """End the response, because others need the memory."""
        if self._sending is not None:
            self._sending.cancel()

    def send(self, stream: Stream) -> Deferred[bytes]:
        """Write frames, and fire with the last one. Usually that is the only one."""

        async def run() -> bytes:
            try:
                while self.unfinished:
                    if self.is_full or (self._timer is not None and not self._timer.active()):
                        await stream.write(self._take_frame())
                    else:
                        self._due = Deferred()
                        await self._due
            finally:
                self.has_ended, self._due, self._sending = True, None, None
                last = self._take_frame()
            return last

        sending = self._sending = Deferred.fromCoroutine(run())
        return sending

    def _wake(self) -> None:
        due, self._due = self._due, None
        if due is not None:
            due.callback(None)

    def _take_frame(self) -> bytes:
        if self._timer is not None and self._timer.active():
            self._timer.cancel()
        if self.is_full and self._site is not None:
            self._site.admission.keep(self, 0)
        replies, waiting = self._replies, self._waiting
        self._replies, self._size, self._timer, self._waiting = [], 0, None, []
        if self._keeps_alive:
            self.keep_alive()
        for each in waiting:
            if not each.called:
                each.callback(None)
        return encode_frame(replies)
