"""Busy polling saves a busy event loop its sleeps, and costs little where it does not help."""

from __future__ import annotations

import math

from twisted.trial.unittest import SynchronousTestCase

from tests.daemon.test_config import BOOTSTRAP, parse
from tests.test_packaging import run_python
from zlayer_consensus.daemon._polling import BusyPoller

US, MS = 1e-6, 1e-3
EVENTS = [(7, 1)]


class Loop:
    """An event loop on a simulated processor."""

    def __init__(self) -> None:
        self.now = self.used = 0.0
        self.next_event = math.inf
        self.yield_takes = 2 * US
        self.sleeps = 0
        self.polled = 0.0
        """Seconds of busy polling."""
        self.poller = BusyPoller(self, lambda: self.now, lambda: self.used, self._give_way)

    def poll(self, timeout: float, _most: int) -> list[tuple[int, int]]:
        if timeout and self.now < self.next_event:
            self.sleeps += 1
            self.now = min(self.next_event, self.now + timeout if timeout > 0 else math.inf)
        return EVENTS if self.now >= self.next_event else []

    def _give_way(self) -> None:
        self.now += self.yield_takes
        self.used += self.yield_takes
        self.polled += self.yield_takes

    def run(self, turns: int, work: float, *waits: float) -> Loop:
        """Work and wait for an event by turns. Sleeps and polling are counted anew."""
        self.sleeps, self.polled = 0, 0.0
        for turn in range(turns):
            self.now += work
            self.used += work
            self.next_event = self.now + waits[turn % len(waits)]
            assert self.poller.poll(-1, 10) == EVENTS
        return self


def busy() -> Loop:
    return Loop().run(100, 300 * US, 300 * US)


class PollerTests(SynchronousTestCase):
    def test_a_busy_loop_does_not_sleep_between_quick_events(self) -> None:
        self.assertEqual(busy().run(100, 300 * US, 300 * US).sleeps, 0)

    def test_polling_does_not_count_as_work(self) -> None:
        self.assertAlmostEqual(busy().poller.work(), 100 * 300 * US)

    def test_earlier_work_pays_for_little_polling(self) -> None:
        loop = busy().run(10_000, 900 * US, 10 * US)
        self.assertLess(loop.run(10_000, 1 * US, 900 * US).polled, 60 * MS)

    def test_frequent_timers_do_not_end_polling(self) -> None:
        loop = busy()
        for _ in range(10):
            loop.next_event = math.inf
            loop.poller.poll(100 * US, 10)
            self.assertEqual(loop.run(1, 300 * US, 300 * US).sleeps, 0)

    def test_an_idle_loop_never_polls(self) -> None:
        self.assertEqual(Loop().run(300, 1 * MS, 200 * US, 200 * US, 200 * MS).polled, 0)

    def test_polling_ends_with_the_work(self) -> None:
        self.assertLess(busy().run(100, 100 * US, 200 * MS).polled, 1.1 * MS)

    def test_polling_takes_at_most_three_times_as_long_as_the_work(self) -> None:
        for wait in (100 * US, 290 * US, 310 * US, 900 * US):
            with self.subTest(wait=wait):
                self.assertLessEqual(Loop().run(1000, 100 * US, wait).polled, 3 * 1000 * 100 * US)

    def test_polling_becomes_rare_if_it_often_finds_nothing(self) -> None:
        loop = busy().run(5000, 1 * MS, 200 * US, 2 * MS)
        self.assertLess(loop.polled, loop.now / 300)

    def test_polling_becomes_rare_if_others_need_the_processor(self) -> None:
        loop = busy()
        loop.yield_takes = 4 * MS
        self.assertLess(loop.run(20_000, 300 * US, 300 * US).polled, loop.now / 100)
        loop.yield_takes = 2 * US
        loop.run(2000, 300 * US, 300 * US)
        self.assertEqual(loop.run(100, 300 * US, 300 * US).sleeps, 0, "the others have ended")

    def test_one_slow_event_among_many_does_not_end_polling(self) -> None:
        self.assertLess(busy().run(1000, 300 * US, *[300 * US] * 49, 3 * MS).sleeps, 50)

    def test_one_slow_event_in_ten_costs_about_one_sleep(self) -> None:
        self.assertLess(busy().run(1000, 300 * US, *[300 * US] * 9, 3 * MS).sleeps, 110)

    def test_timers_are_on_time(self) -> None:
        for timeout in (0, 400 * US, 1 * MS, 50 * MS):
            with self.subTest(timeout=timeout):
                loop = busy()
                loop.next_event, began = math.inf, loop.now
                self.assertEqual(loop.poller.poll(timeout, 10), [])
                self.assertAlmostEqual(loop.now - began, timeout, delta=3 * US)


PROGRAM = """
import time
from unittest import mock
from twisted.internet import {module}
{module}.install()
from twisted.internet import reactor
with mock.patch("os.sched_yield") as gave_way:
    from zlayer_consensus.daemon._polling import install_busy_polling
install_busy_polling(reactor)

def work(turns):
    end = time.perf_counter() + 0.01
    while time.perf_counter() < end:
        pass
    if gave_way.called or not turns:
        reactor.stop()
    else:
        reactor.callLater(0.005, work, turns - 1)

reactor.callLater(0, work, 50)
reactor.run()
print(gave_way.called)
"""

NODE = """
import os, tempfile
from unittest import mock
from twisted.internet import reactor
import zlayer_consensus as zc
from zlayer_consensus.demo._local_cluster import free_ports

os.sched_setaffinity = mock.Mock()

async def main(node):
    print("doIteration" in vars(reactor), mock.call(0, ()) in os.sched_setaffinity.mock_calls)
    reactor.stop()

member = zc.InitialMember(1, *(f"127.0.0.1:{{port}}" for port in free_ports(2)))
with tempfile.TemporaryDirectory() as directory:
    zc.run(1, [member], directory, zc.Application([], list.append, main=main), log_level=None, {setting})
"""

EVENTS_OF_ONE_TURN = """
import socket
from twisted.internet import abstract, error, reactor
from twisted.logger import globalLogBeginner
from zlayer_consensus.daemon._polling import install_busy_polling

class Reader(abstract.FileDescriptor):
    def __init__(self):
        super().__init__(reactor)
        self.ends = socket.socketpair()
        self.ends[1].send(b"x")
        self.fileno = self.ends[0].fileno
        self.startReading()

    def doRead(self):
        read.append(self)
        readers[readers.index(self) ^ 1].stopReading()
        return error.ConnectionDone()

    def connectionLost(self, reason):
        raise ValueError

read, logged = [], []
globalLogBeginner.beginLoggingTo([logged.append], redirectStandardIO=False)
readers = [Reader() for _ in range(4)]
install_busy_polling(reactor)
reactor.doIteration(0)
print(len(read), [event["log_failure"].type.__name__ for event in logged if "log_failure" in event])
"""

MANY_EVENTS = """
import os
from unittest import mock
from twisted.internet import reactor
from zlayer_consensus.daemon._polling import install_busy_polling

ready = [os.eventfd(1) for _ in range(300)]
readers = [mock.Mock(**{"fileno.return_value": each, "doRead.return_value": None}) for each in ready]
for reader in readers:
    reactor.addReader(reader)
install_busy_polling(reactor)
for _ in range(2):
    reactor.doIteration(0)
    print(sum(reader.doRead.called for reader in readers))
"""


class ReactorTests(SynchronousTestCase):
    def test_the_default_reactor_polls(self) -> None:
        """This fails if Twisted changes the private attributes."""
        self.assertEqual(run_python(PROGRAM.format(module="default")), "True\n")

    def test_a_node_polls_and_tries_to_set_an_affinity_unless_it_is_told_not_to(self) -> None:
        self.assertEqual(run_python(NODE.format(setting="")), "True True\n")
        self.assertEqual(run_python(NODE.format(setting="busy_poll=False")), "False False\n")

    def test_an_event_may_close_other_connections_and_fail(self) -> None:
        """The events of the same turn are handled all the same, unless their connection is closed."""
        self.assertEqual(run_python(EVENTS_OF_ONE_TURN), "2 ['ValueError', 'ValueError']\n")

    def test_many_events_take_several_turns(self) -> None:
        """Timers run in between, and nobody has a second event before all have had one."""
        self.assertEqual(run_python(MANY_EVENTS), "256\n300\n")

    def test_the_configuration_file_can_turn_polling_off(self) -> None:
        self.assertTrue(parse(BOOTSTRAP).busy_poll)
        self.assertFalse(parse(BOOTSTRAP.replace("[node]", "[node]\nbusy_poll = false")).busy_poll)

    def test_other_reactors_work_as_before(self) -> None:
        for module in ("pollreactor", "asyncioreactor"):
            self.assertEqual(run_python(PROGRAM.format(module=module)), "False\n")
