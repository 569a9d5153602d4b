"""The probe that measures event loop lag, on a manual clock and on the real reactor."""

from __future__ import annotations

import time
from types import SimpleNamespace
from typing import Any

from twisted.internet.defer import Deferred
from twisted.internet.task import Clock
from twisted.trial.unittest import SynchronousTestCase, TestCase

from tests.kits.simulated_nodes.node_cluster import NodeCluster
from zlayer_consensus.node._base._clock import NodeClock
from zlayer_consensus.node._health._loop_lag import LoopProbe
from zlayer_consensus.status import LoopStatus


class ProbeTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.clock = Clock()
        self.probe = LoopProbe(self.clock, None, 0.5)
        self.probe.start()

    def metrics(self) -> LoopStatus:
        found = self.probe.metrics()
        assert found is not None
        return found

    def test_probe_records_no_stalls_if_timers_fire_on_time(self) -> None:
        self.clock.pump([0.25] * 8)
        self.assertEqual(self.metrics(), LoopStatus(interval=0.5, longest=0.0, longest_recent=0.0, stalls=0))

    def test_lag_probe_keeps_longest_delay_and_counts_delays_above_50_ms(self) -> None:
        # The probe's interval is 0.5 s, so the delays are 0.03, 0.25, 1 and 0.06 s. Floats hold these numbers exactly.
        for seconds in (0.53125, 0.75, 1.5, 0.5625):
            self.clock.advance(seconds)
        self.assertEqual(self.metrics(), LoopStatus(interval=0.5, longest=1.0, longest_recent=1.0, stalls=3))

    def test_longest_recent_delay_covers_only_the_last_minute(self) -> None:
        self.clock.advance(2.5)  # 2 s more than the interval
        self.clock.advance(0.625)
        self.clock.pump([0.5] * 100)
        self.assertEqual(self.metrics().longest_recent, 2.0)
        self.clock.pump([0.5] * 30)
        self.assertEqual((self.metrics().longest_recent, self.metrics().longest), (0.0, 2.0))
        self.clock.advance(0.75)
        self.assertEqual(self.metrics().longest_recent, 0.25)

    def test_lag_probe_does_not_count_early_timer_as_delay(self) -> None:
        """The probe's clock may run slower than the reactor's."""
        slow: Any = SimpleNamespace(callLater=self.clock.callLater, seconds=lambda: self.clock.seconds() / 2)
        probe = LoopProbe(slow, None, 0.5)
        probe.start()
        self.clock.pump([0.5] * 4)
        self.assertEqual(probe.metrics(), LoopStatus(interval=0.5, longest=0.0, longest_recent=0.0, stalls=0))

    def test_probe_measures_cpu_time_of_loop_thread_between_checks(self) -> None:
        # The processor time at the start and at each check: the checks find 0.25, 0.5 and 0.03 s of work.
        spent = iter([7.0, 7.25, 7.75, 7.78125])
        probe = LoopProbe(self.clock, lambda: next(spent), 0.5)
        self.clock.advance(3.0)
        probe.start()
        for seconds in (0.5, 10.0, 0.5):
            self.clock.advance(seconds)
        self.assertEqual(
            probe.metrics(),
            LoopStatus(interval=0.5, longest=9.5, longest_recent=9.5, stalls=1, longest_work=0.5, own_stalls=2),
        )

    def idle_then(self, *checks: tuple[float, float]) -> tuple[LoopProbe, list[float]]:
        """Probe a loop that starts idle, and return the probe and its interval before each check."""
        spent = 0.0
        self.clock = Clock()
        probe = LoopProbe(self.clock, lambda: spent, 0.02)
        probe.start()
        self.clock.advance(0.02)
        intervals = []
        for seconds, worked in checks:
            [call] = self.clock.getDelayedCalls()
            intervals.append(round(call.getTime() - self.clock.seconds(), 6))
            spent += worked
            self.clock.advance(seconds)
        return probe, intervals

    def test_idle_loop_is_probed_less_often(self) -> None:
        _, intervals = self.idle_then((0.25, 0.002), (0.25, 0.2), (0.02, 0.015), (0.02, 0.001), (0.25, 0.0))
        self.assertEqual(intervals, [0.25, 0.25, 0.02, 0.02, 0.25])

    def test_work_in_idle_loop_is_a_stall_only_if_it_overruns_interval(self) -> None:
        """CPU time within the long interval of an idle loop may come from many short turns, so it proves no stall."""
        probe, _ = self.idle_then((0.25, 0.25))
        found = probe.metrics()
        assert found is not None
        self.assertEqual((found.stalls, found.own_stalls), (0, 0))
        self.assertAlmostEqual(found.longest_work, 0.02)
        # Of this work, 0.2 s lie beyond the idle interval of 0.25 s. The usual interval of 0.02 s is added.
        probe, _ = self.idle_then((0.5, 0.45))
        found = probe.metrics()
        assert found is not None
        self.assertEqual((found.stalls, found.own_stalls), (1, 1))
        self.assertAlmostEqual(found.longest_work, 0.22)

    def test_interval_of_zero_disables_lag_probe(self) -> None:
        clock = Clock()
        probe = LoopProbe(clock, None, 0.0)
        probe.start()
        self.assertEqual(clock.getDelayedCalls(), [])
        self.assertIsNone(probe.metrics())

    def test_node_measures_loop_lag_at_configured_interval_on_its_own_clock(self) -> None:
        """The cluster's cleanup checks that the probe leaves no timer behind."""
        cluster = NodeCluster(self, _loop_probe_interval_ms=10)
        leader = cluster.bootstrap(1)
        cluster.clock.advance(0.25)
        loop: Any = leader.metrics().loop
        self.assertEqual(loop.interval, 0.01)
        self.assertGreaterEqual(loop.longest, 0.25 - loop.interval)
        self.assertEqual(loop.stalls, 1)
        self.assertIsNone(NodeCluster(self).bootstrap(1).metrics().loop)


class ReactorTests(TestCase):
    async def test_probe_detects_blocked_real_reactor(self) -> None:
        from twisted.internet import reactor

        clock: Any = reactor
        timers: Any = NodeClock(clock, lambda _what, error: self.fail(error))
        probe = LoopProbe(timers, time.thread_time, 0.005)
        probe.start()
        self.addCleanup(timers.stop)
        end = time.perf_counter() + 0.08
        while time.perf_counter() < end:
            pass
        turned: Deferred[None] = Deferred()
        clock.callLater(0, clock.callLater, 0, turned.callback, None)
        await turned
        loop: Any = probe.metrics()
        self.assertGreaterEqual(loop.longest, 0.07)  # the 0.08 s, less the interval
        self.assertGreaterEqual(loop.stalls, 1)
        # On a busy machine the thread may get less CPU time, but never none.
        self.assertGreater(loop.longest_work, 0.0)
