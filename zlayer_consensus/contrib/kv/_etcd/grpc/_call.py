"""One gRPC call: its messages in both directions, its deadlines, its memory and its status."""

from __future__ import annotations

import re
from collections.abc import Awaitable, Callable, Coroutine
from functools import partial
from typing import Any, Final, NamedTuple

from twisted.internet.defer import CancelledError, Deferred
from twisted.internet.interfaces import IDelayedCall

from ....._access.admission import WITHOUT_SLOT, RequestKind
from ....._http import HttpRequest, Route
from .._errors import Code
from ._connection import Http2Connection

_PREFIX_BYTES: Final = 5
"""A message starts with a flag for compression, and four bytes of length."""
_CALL_MEMORY: Final = 8 << 10
_HEADER_MEMORY: Final = 256
_ORDINARY_MEMORY: Final = 16 << 10
"""A call of up to this size is not charged for itself if it has a slot. Otherwise watches would be the first to be
ended when memory runs out."""
_NOTHING: Final = memoryview(b"")
_TIMEOUT: Final = re.compile(rb"([0-9]{1,8})([HMSmun])")
_UNITS: Final = {b"H": 3600.0, b"M": 60.0, b"S": 1.0, b"m": 1e-3, b"u": 1e-6, b"n": 1e-9}
_DEADLINE_EXCEEDED: Final = "context deadline exceeded"
_AS_HTTP: Final[dict[int, int]] = {
    Code.OK: 200,
    Code.NOT_FOUND: 404,
    Code.DEADLINE_EXCEEDED: 504,
    Code.INTERNAL: 500,
    Code.UNAVAILABLE: 503,
}
"""For the outcome in the metrics. Other codes count as refusals."""


class GrpcError(Exception):
    """Ends a call with a status."""

    def __init__(self, code: int, message: str) -> None:
        super().__init__(message)
        self.code = code
        self.message = message


class Method(NamedTuple):
    """What serves one path.

    :param serve: returns the last message, or None. It is cancelled if the call ends early.
    :param like: the path below ``/v3/`` whose right, slot, label and size limit apply.
    :param endless: whether calls last as long as the client likes. They take the slot of a watch, may be silent for
        any time, and are ended when the node sends its clients away.
    """

    serve: Callable[[Call], Coroutine[Any, Any, bytes | None]]
    like: str
    endless: bool = False


class Call:
    """A call whose client has the right to make it. It has a slot from :meth:`enter` until :meth:`release`.

    Its coroutines raise ``CancelledError`` once it has ended.

    :param route: its slot, its label, and the size limit for each request message.
    """

    def __init__(self, connection: Http2Connection, stream_id: int, admitted: HttpRequest, route: Route) -> None:
        self.admitted = admitted
        self.head = head = admitted.head
        self.client = admitted.principal
        self.endless = route.kind is RequestKind.WATCH
        self.needs_slot = route.kind not in WITHOUT_SLOT
        self._has_slot = False
        self.task: Deferred[Any] | None = None
        """The running method."""
        self.ended = False
        self.on_send_away: Callable[[], Coroutine[Any, Any, None]] | None = None
        """Sends the last messages of an endless call, before the node ends it."""
        self._connection = connection
        self._stream_id = stream_id
        self._route = route
        self._site = connection.site
        self._admission = self._site.admission
        self._clock = self._site.reactor
        self._started_at = self._clock.seconds()
        self._input = bytearray()
        self._input_closed = False
        self._needs_message = not self.endless
        self._receiver: Deferred[None] | None = None
        self._output = _NOTHING
        """What is left to send. No coroutine has it, so that it is freed as soon as the call ends."""
        self._unsent = 0
        self._memory = _CALL_MEMORY + _HEADER_MEMORY * sum(map(len, head.headers.values()))
        self._deadline: IDelayedCall | None = None
        self._arrival: IDelayedCall | None = None
        """Limits the time for an incomplete message."""

    def start(self) -> None:
        """Start the timers."""
        if (text := self.head.header(b"grpc-timeout")) is not None:
            if (found := _TIMEOUT.fullmatch(text)) is None:
                self.finish(Code.INTERNAL, "malformed grpc-timeout: it is up to 8 digits and a unit")
                return
            seconds = int(found[1]) * _UNITS[found[2]]
            self._deadline = self._after(seconds, partial(self.finish, Code.DEADLINE_EXCEEDED, _DEADLINE_EXCEEDED))
        self._check_input()

    async def enter(self) -> None:
        """Wait for the first message, and then take a slot. So a client that only sends headers holds none.

        :raises Overloaded: if there is no slot.
        """
        if self.needs_slot:
            await self._wait_for_input()
            self._admission.enter(self._route.kind, self._route.client)
            self._has_slot = True
            self._connection.mark_busy(self._stream_id)
            if self._memory <= _ORDINARY_MEMORY:
                self._memory = 0
                self._account()

    @property
    def timeout(self) -> float | None:
        """The seconds until the client's deadline, at least a millisecond; None if it has set none."""
        return None if self._deadline is None else max(0.001, self._deadline.getTime() - self._clock.seconds())

    # Receiving

    async def request(self) -> bytes:
        """Return the message of a call that has only one."""
        message = await self.receive()
        if message is None:
            raise GrpcError(Code.INTERNAL, "the call has no request message")
        return message

    async def receive(self) -> bytes | None:
        """Return the next message when the event loop has time for it, or None if the client sends no more."""
        await self._wait_for_input()
        if not (end := self._message_end()):
            if self._input:
                raise GrpcError(Code.INTERNAL, "the request ends within a message")
            return None
        message = bytes(self._input[_PREFIX_BYTES:end])
        del self._input[:end]
        self._needs_message = False
        self._check_input()
        await self._take_turn(now=True)
        return message

    async def _wait_for_input(self) -> None:
        while not (self._message_end() or self._input_closed or self.ended):
            self._receiver = Deferred()
            await self._receiver
        await self._take_turn()

    def data_received(self, data: bytes, is_last: bool) -> None:
        """Take a part of the request."""
        if self.ended:
            return
        self._input += data
        self._input_closed = is_last
        self._check_input()
        if self._receiver is not None and (is_last or self._message_end()):
            receiver = self._receiver
            self._receiver = None
            if not receiver.called:  # else it was cancelled
                receiver.callback(None)

    def _message_end(self) -> int:
        """Return where the first message ends in the input, or 0 if it is incomplete."""
        end = _PREFIX_BYTES + int.from_bytes(self._input[1:_PREFIX_BYTES])
        return end if end <= len(self._input) else 0

    def _check_input(self) -> None:
        """Check the first message as far as it has arrived. Let the client send more only if it is incomplete."""
        length = int.from_bytes(self._input[1:_PREFIX_BYTES])
        limit = self._route.body_limit
        if self._input and self._input[0]:
            self.finish(Code.UNIMPLEMENTED, "grpc: compressed messages are not supported")
        elif length > limit and len(self._input) >= _PREFIX_BYTES:
            self.finish(Code.RESOURCE_EXHAUSTED, f"grpc: received message larger than max ({length} vs. {limit})")
        elif self._message_end():
            _cancel(self._arrival)
            self._arrival = None
        elif not self._input_closed:
            self._connection.open_window(self._stream_id)
            if self._arrival is None and (self._input or self._needs_message):
                self._arrival = self._limit_transfer(limit, "the request took too long to arrive")
        self._account()

    # Sending

    def send(self, message: bytes, length: int | None = None) -> Awaitable[None]:
        """Send a message, and return when the transport has it. Only one coroutine may send at a time.

        In an endless call, this also waits until the client accepts more. So a watch whose client does not read stops
        before it takes further events. The caller must not keep the message meanwhile: that would not be counted.

        :param length: the length of the whole message, if this is only its start. :meth:`write` sends the rest.
        """
        if length is None:
            length = len(message)
        return self.write(b"\0%b%b" % (length.to_bytes(4), message))

    def write(self, chunk: bytes) -> Awaitable[None]:
        """Send more of the message that :meth:`send` has started."""
        if not self.ended:
            self._output = memoryview(chunk)
            self._unsent = len(chunk)
        return self._send_output()

    async def _send_output(self) -> None:
        timer = None
        try:
            await self._take_turn(now=self.endless)  # a watch has waited for its turn, and must not fall behind
            self._send_some()
            if self._output:
                self._account()
                if not self.endless:
                    timer = self._limit_transfer(len(self._output), "the client reads the response too slowly")
            while self._output or self.ended:
                await self._wait_for_room()
                self._send_some()
        finally:
            _cancel(timer)
            self._output = _NOTHING
            self._unsent = 0
            self._account()
        if self.endless:
            await self._wait_for_room()

    def _send_some(self) -> None:
        rest = self._connection.send_data(self._stream_id, self._output)
        self._output = _NOTHING if self.ended else rest

    async def _wait_for_room(self) -> None:
        if not self.ended:
            await self._connection.wait_for_room(self._stream_id)
        await self._take_turn()

    # Time, memory and slots

    async def _take_turn(self, now: bool = False) -> None:
        """Wait for a later turn if this one is used up, unless ``now``. Then check that the call may go on."""
        if not now and self._admission.budget.over:
            self._account()
            await self._admission.budget.wait(self._connection.network)
        if self.admitted.is_revoked:
            self.revoke()
        if self._connection.closed:
            self.cancel()
        if self.ended:
            raise CancelledError

    def _limit_transfer(self, size: int, reason: str) -> IDelayedCall:
        limits = self._site.limits
        seconds = limits.body_timeout + size / limits.body_rate
        return self._after(seconds, partial(self._refuse, Code.DEADLINE_EXCEEDED, reason))

    def _after(self, seconds: float, work: Callable[[], None]) -> IDelayedCall:
        """Start a timer whose work waits for a turn, since a client can let thousands of them end at once."""
        timer: IDelayedCall = self._clock.callLater(
            seconds, self._admission.budget.later, work, caller=self._connection.network
        )
        return timer

    def _account(self) -> None:
        self._admission.keep(self, 0 if self.ended else self._memory + len(self._input) + self._unsent)

    def forfeit(self) -> None:
        """Free the memory, because others need it."""
        self._refuse(Code.UNAVAILABLE, "there is no memory for the call now")

    def release(self) -> None:
        """Return the slot. A call keeps it until its method has ended, even if the client has reset it."""
        self.task = self.on_send_away = None
        if self._has_slot:
            self._admission.leave(self._route.kind, self._route.client)

    # Ending

    def revoke(self) -> None:
        """End the call, because its token is revoked."""
        self.finish(Code.UNAUTHENTICATED, "etcdserver: invalid auth token")

    def turn_away(self, reason: str) -> None:
        """End a call that has not started, so that its client may repeat it."""
        self._site.refusals.log("Refused a gRPC call of {client}: {reason}", client=self.head.caller, reason=reason)
        self.cancel()
        self._connection.refuse(self._stream_id)

    def _refuse(self, code: int, reason: str) -> None:
        if not self.ended:
            self._site.refusals.log("Ended a gRPC call of {client}: {reason}", client=self.head.caller, reason=reason)
            self.finish(code, reason)

    def finish(self, code: int, message: str = "") -> None:
        """End the call with a status, unless it has ended."""
        if not self.ended:
            seconds = self._clock.seconds() - self._started_at
            self._site.count_request(self._route.label, _AS_HTTP.get(code, 400), seconds)
            self.cancel()
            self._connection.end_call(self._stream_id, code, message)

    def cancel(self) -> None:
        """End the call without a status, unless it has ended."""
        if self.ended:
            return
        self.ended = True
        self._input.clear()
        self._output = _NOTHING
        self._account()
        _cancel(self._deadline)
        _cancel(self._arrival)
        self._deadline = self._arrival = None  # they refer to this call
        if self.task is not None:
            # Later, because a coroutine cannot be cancelled while it runs, and thousands may end at once.
            self._admission.budget.later(self.task.cancel, caller=self._connection.network)


def _cancel(timer: IDelayedCall | None) -> None:
    if timer is not None and timer.active():
        timer.cancel()
