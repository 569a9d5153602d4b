"""The end of a stream that calls."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable
from typing import Any, Final

from twisted.internet.defer import Deferred, fail
from twisted.internet.interfaces import IPushProducer
from twisted.internet.protocol import Protocol, connectionDone
from twisted.python.failure import Failure
from zope.interface import implementer

from ...errors import ConsensusError, InvalidMessage, NodeStopped, PeerUnreachable
from ...web import reason_of
from .._codec import decode_response, encode_request
from .._schema import ENDPOINTS
from ..interfaces import Envelope, Progress, RpcReply, RpcRequest
from ._frames import (
    HEADER_BYTES,
    NUMBERS,
    PING,
    PONG,
    PROGRESS,
    REPLY,
    REQUEST,
    RPCS,
    BadFrame,
    FrameReader,
    Traffic,
    frame_header,
    reply_limits,
)

__all__ = ["ClientStream"]

_MAX_WAITING: Final = 64 << 20
"""Bytes of requests that may wait until the peer reads."""
_LIMITS: Final = reply_limits()


class _Call(Deferred[RpcReply]):
    """One call, which fires with the reply."""

    __slots__ = ("envelope", "moved_at", "name", "number", "progress", "timeout", "unsent")

    number: int
    name: str
    envelope: Envelope
    timeout: float
    moved_at: float
    """When the call began, or when more of it, or of a call before it, last arrived."""
    progress: Progress | None
    unsent: tuple[bytes, bytes] | None
    """The frame, while it waits here."""


@implementer(IPushProducer)
class ClientStream(Protocol):
    """Calls one peer over one connection. Replies may arrive in any order.

    A call fails when nothing of it, or of a call before it, has arrived at either end for its timeout. While the peer
    does not read, requests wait here, up to a limit, and may fail as not sent. A peer that sends nothing at all for
    half of a call's timeout gets a ping; if it stays silent for as long again, the connection is closed.

    The stream has no timers: somebody has to call :meth:`look` when it is due.

    :param address: the peer's, for errors.
    :param envelope: who calls whom. Only the lives may differ from call to call.
    :param version: the version of the protocol.
    :param seconds: returns monotonic time.
    :param ping_timeout: most seconds of silence before a ping, however long a call may take.
    :param idle_timeout: seconds after which an unused connection is closed.
    :param due: called with the time when :meth:`look` has to be called.
    :param ended: called once, with this stream, when it takes no more calls.
    :param died: called before that if the peer has stopped answering, with the time since which it is silent.
    :param traffic: counts the bytes.
    """

    def __init__(
        self,
        address: str,
        envelope: Envelope,
        version: int,
        *,
        seconds: Callable[[], float],
        ping_timeout: float,
        idle_timeout: float,
        due: Callable[[float], object],
        ended: Callable[[ClientStream], object],
        died: Callable[[float], object],
        traffic: Traffic | None = None,
    ) -> None:
        self._traffic = traffic or Traffic()
        self._address = address
        self._envelope = envelope
        self._version = version
        self._idle_timeout = idle_timeout
        self._due = due
        self._ended = ended
        self._died = died
        self._seconds = seconds
        self._ping_timeout = ping_timeout
        self._open = True
        self._retired = False
        self._wire: Any = None
        self._reader = FrameReader(_LIMITS, self._expects)
        self._calls: dict[int, _Call] = {}
        self._number = 0
        """The number of the last call."""
        self._heard_at = -math.inf
        self._silent_since = self._given_up_at = math.inf
        """After a ping: since when a reply is awaited, and when the connection is closed without one."""
        self._paused = False
        self._unsent: deque[_Call] = deque()
        self._unsent_bytes = 0
        self._idle = -1, 0.0
        """The number of the last call before the connection was found unused, and when that was."""

    def connectionMade(self) -> None:
        """Have the transport say when the peer does not read."""
        self._wire = self.transport
        self._wire.registerProducer(self, True)

    @property
    def answered(self) -> bool:
        """Whether the peer has ever sent anything."""
        return self._heard_at > -math.inf

    def serves(self, envelope: Envelope) -> bool:
        """Return whether calls with this envelope may use the stream."""
        mine = self._envelope
        return (
            not self._retired
            and envelope.target_incarnation == mine.target_incarnation
            and envelope.target_id == mine.target_id
            and envelope.target_name == mine.target_name
            and envelope.cluster_id == mine.cluster_id
            and envelope.sender_incarnation == mine.sender_incarnation
            and envelope.sender_id == mine.sender_id
        )

    def call(
        self, envelope: Envelope, request: RpcRequest, timeout: float, progress: Progress | None = None
    ) -> Deferred[RpcReply]:
        """Send one request; see :meth:`INetwork.call`."""
        number = self._number + 1
        name, body = encode_request(envelope, request, number, self._version)
        size = len(body)
        if size > ENDPOINTS[name].request_limit:
            return fail(InvalidMessage(f"{name} has {size} bytes, the limit is {ENDPOINTS[name].request_limit}"))
        if self._paused and self._unsent_bytes + size > _MAX_WAITING:
            reason = f"it does not read, and {self._unsent_bytes} bytes wait for it already"
            return fail(PeerUnreachable(self._address, reason, sent=False))
        self._number = number
        call = self._calls[number] = _Call(self._cancelled)
        call.number = number
        call.name = name
        call.envelope = envelope
        call.timeout = timeout
        call.moved_at = now = self._seconds()
        call.progress = progress
        call.unsent = None
        self._traffic.sent[envelope.target_id] += HEADER_BYTES + size
        frame = frame_header(REQUEST, NUMBERS[name], 0, number, size), body
        if self._paused:
            call.unsent = frame
            self._unsent.append(call)
            self._unsent_bytes += size
        else:
            self._wire.writeSequence(frame)
        self._due(now + min(timeout / 2, self._ping_timeout))
        return call

    def _cancelled(self, call: Deferred[RpcReply]) -> None:
        assert isinstance(call, _Call)
        self._calls.pop(call.number, None)
        self._take_back(call)

    def _take_back(self, call: _Call) -> bool:
        """Do not send a request that still waits; return whether it was sent."""
        if call.unsent is None:
            return True
        self._unsent_bytes -= len(call.unsent[1])
        call.unsent = None
        return False

    def pauseProducing(self) -> None:
        """Let further requests wait here, because the peer does not read."""
        self._paused = True

    def resumeProducing(self) -> None:
        """Send the requests that wait, because the peer has read those before."""
        self._paused = False
        while self._unsent and not self._paused:
            call = self._unsent.popleft()
            frame = call.unsent
            if frame is not None:
                self._take_back(call)
                self._wire.writeSequence(frame)

    def stopProducing(self) -> None:
        """Do nothing: the transport calls :meth:`connectionLost`, too."""

    def dataReceived(self, data: bytes) -> None:
        """Take answers."""
        self._heard_at, self._given_up_at = self._seconds(), math.inf
        self._traffic.received[self._envelope.target_id] += len(data)
        reader = self._reader
        reader.feed(data)
        try:
            while self._open and (frame := reader.next()) is not None:
                kind, _, status, number, body = frame
                if kind == PONG:
                    continue
                call = self._calls.get(number) if kind == PROGRESS else self._calls.pop(number, None)
                self._moved(number)
                if call is None:  # it has ended before
                    continue
                if kind != PROGRESS:
                    self._answered(call, 200 if kind == REPLY else status, body)
                elif call.progress is not None:
                    call.progress(status << 10)
            if arriving := reader.arriving:
                self._moved(arriving[0])
        except BadFrame as error:
            self.give_up(f"it sent a frame that is no answer: {error}")

    def _moved(self, number: int) -> None:
        """Restart the timeouts of a call, and of those that wait behind it."""
        for call in self._calls.values():
            if call.number >= number:
                call.moved_at = self._heard_at

    def _expects(self, _kind: int, rpc: int, number: int) -> bool:
        """Return whether the rest of an answer is worth keeping."""
        call = self._calls.get(number)
        return call is not None and call.name == RPCS[rpc]

    def _answered(self, call: _Call, status: int, body: bytes) -> None:
        try:
            reply = decode_response(
                call.name,
                status,
                body,
                address=self._address,
                envelope=call.envelope,
                rpc=call.number,
                version=self._version,
            )
        except ConsensusError as error:
            if isinstance(error, NodeStopped):
                self.retire()  # another node may answer there soon, but not to this connection
            call.errback(Failure())
        else:
            call.callback(reply)

    def look(self, now: float) -> float:
        """End what has taken too long: calls, silence, and the connection if it is unused.

        :return: when to call this again.
        """
        if self._given_up_at <= now:
            self._given_up_at = math.inf
            self._died(self._silent_since)
            self.give_up("it has stopped answering")
        due = math.inf if self._calls else self._look_when_idle(now)
        for call in list(self._calls.values()):
            wait = min(call.timeout / 2, self._ping_timeout)
            silent_since = max(call.moved_at, self._heard_at)
            if silent_since + wait <= now:
                self._ping(silent_since, now + wait)
            else:
                due = min(due, silent_since + wait)
            if call.moved_at + call.timeout <= now:
                self._fail(call, f"no reply within {call.timeout:g} s")
            else:
                due = min(due, call.moved_at + call.timeout)
        return min(due, self._given_up_at)

    def suspect(self, silent_since: float) -> None:
        """Act on another connection to the peer that has died, unless this one has worked since it fell silent.

        An idle stream is closed, which loses nothing. A busy one gets as long again to answer a ping.
        """
        if self._heard_at >= silent_since:
            return
        if self._calls:
            self._ping(silent_since, 2 * self._seconds() - silent_since)
            self._due(self._given_up_at)
        else:
            self.give_up("another connection to it has died")

    def _ping(self, silent_since: float, deadline: float) -> None:
        if self._given_up_at == math.inf:
            self._silent_since = silent_since
            self._wire.write(frame_header(PING, 0, 0, 0, 0))
        self._given_up_at = min(self._given_up_at, deadline)

    def _look_when_idle(self, now: float) -> float:
        if self._idle[0] != self._number:
            self._idle = self._number, now
        end = self._idle[1] + self._idle_timeout
        if end <= now:
            self.give_up("the connection was not used")
        return end if self._open else math.inf

    def retire(self) -> None:
        """Take no more calls, and close the connection when the present ones have ended."""
        self._retired = True
        self._idle_timeout = 0.0
        self._due(0.0)

    def give_up(self, reason: str) -> None:
        """Fail all calls, and close the connection at once."""
        if self._open:
            self._close(reason)
            self._wire.abortConnection()

    def connectionLost(self, reason: Failure = connectionDone) -> None:
        """Fail all calls."""
        self._close(f"the connection was lost: {reason_of(reason)}")

    def _close(self, reason: str) -> None:
        if self._open:
            self._open = False
            self._ended(self)  # before a caller that hears of a failure calls again
            for call in list(self._calls.values()):
                self._fail(call, reason)

    def _fail(self, call: _Call, reason: str) -> None:
        if self._calls.pop(call.number, None) is not None:  # the failure of another call may have cancelled it
            sent = self._take_back(call)
            call.errback(PeerUnreachable(self._address, reason, sent=sent))
