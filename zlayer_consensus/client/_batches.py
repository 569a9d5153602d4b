"""Sends the calls for one member in batches. Each call is one attempt; retries are decided in ``_members``."""

from __future__ import annotations

from collections import deque
from typing import Final

from twisted.internet.defer import Deferred, maybeDeferred
from twisted.internet.interfaces import IDelayedCall, IReactorTime
from twisted.python.failure import Failure

from .._encoding.calls import MAX_CALLS, PART, Call, Reply, encode_calls, take_frames
from ..errors import DeadlineExceeded, PeerUnreachable
from ._caller import Caller, Request, ResponseTruncated, node_timeout
from ._responses import CallResponse, Response
from ._waiting import Slots

BATCH_BYTES: Final = 64 << 10
"""The size at which a batch is complete. A call that is as large needs a request of its own."""
_HOLD_SECONDS: Final = 0.005
"""How long calls wait for the end of the request before them."""


class _Attempt(Deferred[Response]):
    """One call in a queue or in a request. Cancelling it affects nothing else."""

    def __init__(self, request: Request, deadline: float) -> None:
        super().__init__()
        self.request = request
        self.deadline = deadline
        self.parts: list[bytes] = []
        self.request_deadline: float | None = None
        """When its request ends at the latest; None until it is in one."""


class CallQueue:
    """Sends a call at once, unless the latest request is in progress. Calls that wait meanwhile are sent together.

    :param silence: seconds without progress after which a request fails.
    :param slots: each request needs one.
    """

    def __init__(self, caller: Caller, clock: IReactorTime, url: str, silence: float, slots: Slots) -> None:
        self._caller = caller
        self._clock = clock
        self._url = url
        self._silence = silence
        self._slots = slots
        self._waiting: deque[_Attempt] = deque()
        self._latest: _Batch | None = None
        self._timer: IDelayedCall | None = None
        self._needs_slot = False

    def call(self, request: Request, timeout: float) -> Deferred[Response]:
        """Send a call. Fires with its reply, or with the response that has refused the whole request.

        :raises PeerUnreachable: as :meth:`Caller.call` does.
        :raises DeadlineExceeded: if it was not sent in time.
        """

        def ended(result: Response | Failure) -> Response | Failure:
            if timer.active():
                timer.cancel()
            return result

        attempt = _Attempt(request, self._clock.seconds() + timeout)
        timer = self._clock.callLater(timeout, self._expire, attempt, timeout)
        _ = attempt.addBoth(ended)
        self._waiting.append(attempt)
        if self._latest is None or len(self._waiting) >= MAX_CALLS:
            self._flush()
        elif self._timer is None:
            self._timer = self._clock.callLater(_HOLD_SECONDS, self._flush)
        return attempt

    def _expire(self, attempt: _Attempt, timeout: float) -> None:
        if attempt.request_deadline is None:
            attempt.errback(DeadlineExceeded("the wait for other calls of this client", timeout))
        elif attempt.deadline < attempt.request_deadline:  # otherwise the request fails now, and knows if it was sent
            attempt.errback(PeerUnreachable(self._url, f"no response within {round(timeout, 1):g} s", sent=True))

    def _flush(self) -> None:
        if self._timer is not None and self._timer.active():
            self._timer.cancel()
        self._timer = None
        if self._waiting and not self._needs_slot:
            self._needs_slot = True
            _ = self._slots.acquire().addCallback(self._send)

    def _send(self, _slot: None) -> None:
        self._needs_slot = False
        attempts: list[_Attempt] = []
        size = 0
        while self._waiting and len(attempts) < MAX_CALLS and size < BATCH_BYTES:
            attempt = self._waiting.popleft()
            if not attempt.called:
                attempts.append(attempt)
                size += len(attempt.request.body or b"")
        if not attempts:
            self._slots.release()
            return
        now, deadline, calls = self._clock.seconds(), max(each.deadline for each in attempts), []
        for each in attempts:
            assert each.request.call is not None
            kind, session, sequence = each.request.call
            timeout_ms = round(1000 * node_timeout(min(self._silence, each.deadline - now)))
            calls.append(Call(kind, each.request.body or b"", timeout_ms, session, sequence))
            each.request_deadline = deadline
        batch = self._latest = _Batch(self._url, attempts)
        request = Request("POST", "/v1/calls", encode_calls(calls), attempts[0].request.headers)
        sending = maybeDeferred(
            self._caller.call, self._url, request, self._silence, max(0.0, deadline - now), batch.received
        )
        _ = sending.addBoth(self._ended, batch)
        self._flush()

    def _ended(self, result: Response | Failure, batch: _Batch) -> None:
        self._latest = batch  # the calls that its callers make now are sent together, too
        if isinstance(result, Failure) and isinstance(result.value, PeerUnreachable):
            waiting, self._waiting = self._waiting, deque()  # they should not wait for this member, too
            _fail(list(waiting), PeerUnreachable(self._url, result.value.reason, sent=False))
        batch.finish(result)
        if self._latest is batch:
            self._latest = None
        self._slots.release()
        self._flush()


class _Batch:
    """Passes the response to one request on to its calls."""

    def __init__(self, url: str, attempts: list[_Attempt]) -> None:
        self._url = url
        self._unanswered = dict(enumerate(attempts))
        self._buffer = bytearray()
        self._answered: deque[tuple[_Attempt, Reply]] = deque()

    def received(self, data: bytes) -> None:
        """Take a chunk of the body of a successful response."""
        self._buffer += data
        try:
            for reply in take_frames(self._buffer):
                if reply.status == PART:
                    self._unanswered[reply.position].parts.append(reply.data)
                else:
                    self._answered.append((self._unanswered.pop(reply.position), reply))
        except (ValueError, KeyError):
            raise PeerUnreachable(self._url, "the response was not from a node", sent=True) from None
        if self._unanswered:  # otherwise the response ends now, which frees the connection for the callers' next calls
            self._deliver()

    def finish(self, result: Response | Failure) -> None:
        """End all calls that still wait."""
        self._deliver()
        rest = list(self._unanswered.values())
        if isinstance(result, Failure):
            error = result.value
            if isinstance(error, ResponseTruncated):  # for the calls that have no reply, that is an ordinary failure
                error = PeerUnreachable(self._url, error.reason, error.sent)
            assert error is not None
            _fail(rest, error)
        elif result.status < 300:
            _fail(rest, PeerUnreachable(self._url, "the response was not from a node", sent=True))
        else:
            for each in rest:
                if not each.called:
                    each.callback(result)

    def _deliver(self) -> None:
        while self._answered:
            attempt, reply = self._answered.popleft()
            if not attempt.called:
                attempt.callback(CallResponse.of(reply, attempt.parts))


def _fail(attempts: list[_Attempt], error: BaseException) -> None:
    for each in attempts:
        if not each.called:
            each.errback(error.with_traceback(None))
