"""Timers of ``monotonic`` keep their delays when the time of day is set, and leave the reactor's own alone."""

import math
import subprocess
import sys
import threading
import time
from queue import Queue

import pytest
from twisted.internet.error import AlreadyCalled, AlreadyCancelled
from twisted.internet.task import Clock

from tests.kits.system import child_environment
from zlayer_consensus._util import clock as clocks

TIMEOUT = 30


class Machine(Clock):
    """A reactor whose timers follow a time of day that the test sets, and the monotonic clock beside it."""

    def __init__(self):
        super().__init__()
        self.uptime = 0.0
        self.from_threads = Queue()
        self.callFromThread = self.from_threads.put

    def turn(self):
        while not self.from_threads.empty():
            self.from_threads.get()()

    def run(self, seconds):
        self.turn()
        self.uptime += seconds
        self.advance(seconds)

    def set_back(self, seconds):
        self.turn()
        self.rightNow -= seconds
        self.from_threads.get(timeout=TIMEOUT)()


def watchers():
    return {each for each in threading.enumerate() if each.name == "zconsensus-clock"}


@pytest.fixture
def machine(monkeypatch):
    """Also checks that the thread ends with the last timer."""
    machine = Machine()
    monkeypatch.setattr(clocks, "monotonic_source", lambda: lambda: machine.uptime)
    before = watchers()
    yield machine
    for thread in watchers() - before:
        thread.join(TIMEOUT)
        assert not thread.is_alive()


def test_timers_fire_on_time_after_a_step_back_but_not_those_of_the_host(machine):
    fired = []
    clock = clocks._MonotonicClock(machine)
    machine.callLater(1, fired.append, "host")
    clock.callLater(2, fired.append, "second")
    clock.callLater(9, fired.append, "first").reset(1)
    clock.callLater(1, fired.append, "cancelled").cancel()

    machine.set_back(600)
    machine.run(1.5)
    assert fired == ["first"]
    machine.run(0.5)
    assert fired == ["first", "second"]


def test_timer_is_not_early_after_a_step_forward(machine):
    timer = clocks._MonotonicClock(machine).callLater(2, bool)
    machine.advance(600)
    assert timer.active()
    machine.run(2)
    assert not timer.active()


def test_early_timer_is_not_set_again_in_the_same_turn(machine):
    """The asyncio reactor would fire it again at once, for as long as the time of day was set back."""
    timer = clocks._MonotonicClock(machine).callLater(2, bool)
    machine.advance(600)
    assert [each.getTime() for each in machine.getDelayedCalls()] == [math.inf]
    timer.cancel()
    machine.turn()


def test_timer_that_has_ended_cannot_be_cancelled(machine):
    clock = clocks._MonotonicClock(machine)
    called, cancelled = clock.callLater(0, bool), clock.callLater(0, bool)
    cancelled.cancel()
    machine.run(0)
    with pytest.raises(AlreadyCalled):
        called.cancel()
    with pytest.raises(AlreadyCancelled):
        cancelled.cancel()


def test_reactor_that_reads_the_time_of_day_gets_a_monotonic_clock(machine):
    machine.seconds = time.time
    machine.uptime = 7.0
    assert clocks.monotonic(machine).seconds() == 7.0


def test_clock_that_does_not_read_the_time_of_day_is_used_as_it_is():
    simulated = Clock()
    assert clocks.monotonic(simulated) is simulated

    reactor = Clock()
    reactor.seconds = time.time
    clocks.install_monotonic_clock(reactor)
    assert clocks.monotonic(reactor) is reactor


def test_users_of_a_reactor_share_one_clock():
    reactor = Clock()
    reactor.seconds = time.time
    assert clocks.monotonic(reactor) is clocks.monotonic(reactor)


ON_ASYNCIO = """
import asyncio, time
shift, time_of_day = 0, time.time
time.time = lambda: time_of_day() + shift
from twisted.internet.asyncioreactor import AsyncioSelectorReactor
from zlayer_consensus._util.clock import monotonic

def set_back():
    global shift
    shift = -600
    monotonic(reactor).callLater(300, bool)
    loop.call_soon(loop.stop)

loop = asyncio.new_event_loop()
reactor = AsyncioSelectorReactor(loop)
reactor.callLater(0, set_back)
loop.run_forever()
"""


@pytest.mark.slow
def test_loop_of_the_asyncio_reactor_goes_on_after_a_step_back_within_a_turn():
    subprocess.run([sys.executable, "-c", ON_ASYNCIO], env=child_environment(), check=True, timeout=TIMEOUT)
