"""The thread that writes the log runs on the reactor's processor while the reactor waits for it, and only then."""

from __future__ import annotations

import os
import sys
from threading import Event
from typing import Any, cast
from unittest import mock, skipUnless

from twisted.internet import reactor
from twisted.internet.task import Clock
from twisted.trial.unittest import TestCase

from zlayer_consensus.raft import Entry, EntryKind, LogWrite
from zlayer_consensus.storage import FileLogStore, ThreadExecutor
from zlayer_consensus.testing import SimulatedFileSystem

PROCESSORS = os.sched_getaffinity(0) if sys.platform == "linux" else set()
needs_processors = skipUnless(len(PROCESSORS) > 1, "needs Linux and two processors")


def allowed() -> set[int]:
    return os.sched_getaffinity(0)


def allowed_after(event: Event) -> set[int]:
    event.wait()
    return allowed()


@needs_processors
class ExecutorTests(TestCase):
    def executor(self, *, pin: bool) -> ThreadExecutor:
        executor = ThreadExecutor(reactor, "test", pin=pin)
        self.addCleanup(executor.stop)
        return executor

    async def test_the_thread_follows_the_reactor(self) -> None:
        executor = self.executor(pin=True)
        self.addCleanup(os.sched_setaffinity, 0, PROCESSORS)
        for processor in sorted(PROCESSORS)[:2] * 2:
            os.sched_setaffinity(0, {processor})
            self.assertEqual(await executor.run_nearby(allowed), {processor})

    async def test_any_other_call_may_run_anywhere(self) -> None:
        executor = self.executor(pin=True)
        for _ in range(2):
            self.assertEqual(len(await executor.run_nearby(allowed)), 1)
            self.assertEqual(await executor.run(allowed), PROCESSORS)
        self.assertEqual(allowed(), PROCESSORS, "the reactor's thread is never pinned")

    async def test_an_earlier_call_is_not_pinned_by_a_later_one(self) -> None:
        executor, go_on = self.executor(pin=True), Event()
        earlier = executor.run(allowed_after, go_on)
        later = executor.run_nearby(allowed)
        go_on.set()
        self.assertEqual([await earlier, await later], [PROCESSORS, PROCESSORS])

    async def test_a_call_that_outlasts_the_wait_may_run_anywhere(self) -> None:
        executor, go_on = self.executor(pin=True), Event()
        call = executor.run_nearby(allowed_after, go_on)
        executor.wait(0)
        go_on.set()
        self.assertEqual(await call, PROCESSORS)

    async def test_a_process_that_was_confined_meanwhile_stays_so(self) -> None:
        executor = self.executor(pin=True)
        others = PROCESSORS - await executor.run_nearby(allowed)
        self.addCleanup(os.sched_setaffinity, 0, PROCESSORS)
        os.sched_setaffinity(0, others)
        self.assertEqual(await executor.run(allowed), others)

    async def test_the_affinity_is_left_alone_unless_asked(self) -> None:
        with mock.patch("os.sched_setaffinity", side_effect=AssertionError):
            self.assertEqual(await self.executor(pin=False).run_nearby(allowed), PROCESSORS)

    async def test_calls_run_if_the_system_refuses(self) -> None:
        for refused in ("os.sched_setaffinity", "os.sched_getaffinity"):
            with mock.patch(refused, side_effect=PermissionError):
                executor = self.executor(pin=True)
                self.assertEqual([await executor.run_nearby(int), await executor.run(int)], [0, 0])

    async def test_calls_run_without_the_c_library(self) -> None:
        with mock.patch("ctypes.PyDLL", side_effect=OSError):
            self.assertEqual(await self.executor(pin=True).run_nearby(allowed), PROCESSORS)


@needs_processors
class LogStoreTests(TestCase):
    async def test_only_a_single_entry_after_a_quick_write_is_pinned(self) -> None:
        clock: Any = Clock()
        clock.callFromThread = cast(Any, reactor).callFromThread
        disk = SimulatedFileSystem()
        store = FileLogStore("/log", 1, reactor=clock, file_system=disk, pin_thread=True)
        self.addCleanup(store.close)
        await store.open()
        pinned: list[bool] = []
        counts, seconds = [1, 1, 5, 1, 1, 1], [0.0, 0.0, 0.0, 0.01, 0.0, 0.0]

        def before(operation: str, _path: str) -> None:
            if operation == "sync" and seconds:
                clock.rightNow += seconds.pop(0)
                pinned.append(len(allowed()) == 1)

        disk.before, last = before, 0
        self.patch(ThreadExecutor, "wait", lambda _executor, _seconds: None)  # or it would depend on real time
        for count in counts:
            entries = [Entry.make(last + 1 + n, 1, EntryKind.COMMAND, b"x") for n in range(count)]
            last += count
            await store.write(LogWrite(entries=tuple(entries)))
        self.assertEqual(pinned, [False, True, False, True, False, True])
