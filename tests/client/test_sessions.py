"""A client numbers its writes in sessions, so that the cluster can recognise each repetition."""

from __future__ import annotations

from typing import NamedTuple

from twisted.internet.defer import CancelledError, Deferred, fail, succeed
from twisted.internet.task import Clock
from twisted.trial.unittest import SynchronousTestCase

from zlayer_consensus._calls.clock_timing import ClockTiming
from zlayer_consensus._calls.sessions import WINDOW, Sessions
from zlayer_consensus._calls.synchronization import Waiter
from zlayer_consensus.errors import DeadlineExceeded, OutcomeUnknown, SessionExpired, SessionSequenceStale


class TimingWithoutWaits(Clock):
    def waiter(self) -> Waiter:
        raise AssertionError("no write should have to wait for another")


class Sent(NamedTuple):
    session: int
    sequence: int
    timeout: float
    reply: Deferred[str]


class SessionTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.clock = TimingWithoutWaits()
        self.registrations = [succeed(1), succeed(2)]
        self.sessions = Sessions(self.clock, lambda _timeout: self.registrations.pop(0))
        self.sent: list[Sent] = []

    def send(self, session: int, sequence: int, timeout: float) -> Deferred[str]:
        self.sent.append(Sent(session, sequence, timeout, Deferred()))
        return self.sent[-1].reply

    def write(self) -> Deferred[str]:
        async def write() -> str:
            return await self.sessions.write(self.send, 10)

        return Deferred.fromCoroutine(write())

    def finish_write(self) -> tuple[int, int]:
        """Make a write that succeeds; return its session and its sequence."""
        write = self.write()
        sent = self.sent[-1]
        sent.reply.callback("done")
        self.successResultOf(write)
        return sent.session, sent.sequence

    def test_finished_writes_leave_room_in_their_session(self) -> None:
        sessions = {self.finish_write()[0] for _ in range(2 * WINDOW)}
        self.assertEqual(sessions, {1})

    def test_unfinished_write_is_not_pushed_out_of_the_window(self) -> None:
        """The cluster would no longer have the reply to its repetition."""
        unfinished = self.write()
        numbers = [self.finish_write() for _ in range(WINDOW)]
        self.assertEqual(numbers[-2:], [(1, WINDOW), (2, 1)])
        self.sent[0].reply.callback("done")
        self.successResultOf(unfinished)

    def test_large_reply_is_pushed_out_of_the_window_once_no_write_is_unfinished(self) -> None:
        self.write()
        self.sessions.got_large_reply(1)
        self.assertEqual(self.finish_write(), (1, 2))
        self.sent[0].reply.callback("done")
        self.assertEqual([self.finish_write(), self.finish_write()], [(1, WINDOW + 3), (1, WINDOW + 4)])

    def test_write_that_an_expired_session_refuses_is_sent_in_a_new_one_with_the_time_that_is_left(self) -> None:
        write = self.write()
        self.clock.advance(4)
        self.sent[0].reply.errback(SessionExpired(1))
        again = self.sent[1]
        self.assertEqual((again.session, again.sequence, again.timeout), (2, 1, 6))
        again.reply.callback("done")
        self.assertEqual(self.successResultOf(write), "done")

    def test_write_whose_sequence_is_stale_is_sent_with_a_new_one(self) -> None:
        write = self.write()
        self.sent[0].reply.errback(SessionSequenceStale(1, 1, 2))
        self.assertNoResult(write)
        again = self.sent[1]
        self.assertEqual((again.session, again.sequence), (1, 2))
        again.reply.callback("done")
        self.assertEqual(self.successResultOf(write), "done")

    def test_write_fails_definitely_if_the_outcome_of_the_registration_is_unknown(self) -> None:
        self.registrations = [fail(OutcomeUnknown("the reply was lost"))]
        self.failureResultOf(self.write(), DeadlineExceeded)
        self.assertEqual(self.sent, [])

    def test_writes_that_are_cancelled_together_do_not_each_start_a_registration(self) -> None:
        def register(_timeout: float) -> Deferred[int]:
            self.registrations.append(Deferred())
            return self.registrations[-1]

        self.registrations = []
        self.sessions = Sessions(ClockTiming(self.clock), register)
        *cancelled, last = [self.write() for _ in range(100)]
        for each in cancelled:
            each.cancel()
            self.failureResultOf(each, CancelledError)

        self.clock.advance(0)
        [_, registration] = self.registrations
        registration.callback(1)
        self.sent[0].reply.callback("done")
        self.assertEqual(self.successResultOf(last), "done")
