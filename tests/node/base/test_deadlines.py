"""Pending calls expire at their deadlines."""

from __future__ import annotations

from dataclasses import dataclass

from twisted.internet.task import Clock
from twisted.trial.unittest import SynchronousTestCase

from zlayer_consensus.node._base._clock import NodeClock
from zlayer_consensus.node._base._deadlines import Deadlines


@dataclass
class Call:
    deadline: float
    called: bool = False

    def expire(self) -> None:
        self.called = True


class DeadlinesTests(SynchronousTestCase):
    def test_calls_expire_in_deadline_order_even_if_added_out_of_order(self) -> None:
        """A batch of proposals is added only once it is appended, which may be after newer reads were added."""
        clock = Clock()
        deadlines = Deadlines(NodeClock(clock, lambda _what, error: self.fail(error)))
        read, batch = Call(2.0), Call(1.0)
        deadlines.add(read, True)
        deadlines.add(batch, True)
        clock.advance(1)
        self.assertEqual((batch.called, read.called), (True, False))
        clock.advance(1)
        self.assertTrue(read.called)
