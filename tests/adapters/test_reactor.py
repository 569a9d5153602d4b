"""Calls into the private reactor."""

import asyncio
import threading
from functools import partial
from unittest.mock import patch

from twisted.internet.defer import Deferred
from twisted.internet.task import deferLater
from twisted.logger import Logger
from twisted.python import threadable
from twisted.python.failure import Failure
from twisted.trial.unittest import SynchronousTestCase

from zlayer_consensus._adapters.reactor import private_reactor


class PrivateReactorCallTests(SynchronousTestCase):
    def test_call_runs_the_function_in_another_thread_and_returns_the_result_of_its_deferred(self) -> None:
        reactor = private_reactor()
        self.assertNotEqual(
            reactor.call(lambda: deferLater(reactor, 0.001, threading.get_ident)), threading.get_ident()
        )

    def test_exception_in_reactor_thread_is_raised_in_the_caller(self) -> None:
        self.assertRaises(ZeroDivisionError, private_reactor().call, lambda: 1 / 0)
        self.assertRaises(ZeroDivisionError, asyncio.run, private_reactor().acall(lambda: 1 / 0))

    def test_blocking_call_from_the_reactor_is_an_error(self) -> None:
        reactor = private_reactor()
        with self.assertRaisesRegex(RuntimeError, "cannot make a blocking call"):
            reactor.call(lambda: reactor.call(int))

    def test_cancelling_acall_cancels_a_pending_deferred_or_passes_a_ready_result_to_the_undo_callback(self) -> None:
        """A result that the cancelled task will never see, such as an acquired lock, must not be leaked."""
        reactor, seen = private_reactor(), list[str]()

        async def main() -> None:
            pending = asyncio.create_task(reactor.acall(lambda: Deferred[str](lambda _: seen.append("cancelled"))))
            complete = asyncio.create_task(reactor.acall(lambda: "undone", seen.append))
            await asyncio.sleep(0)
            pending.cancel()
            complete.cancel()
            await asyncio.wait([pending, complete])
            await reactor.acall(int)

        asyncio.run(main())
        self.assertEqual(seen, ["cancelled", "undone"])

    def test_many_calls_wake_the_busy_thread_only_once(self) -> None:
        reactor, is_busy, resume = private_reactor(), threading.Event(), threading.Event()

        def keep_busy() -> None:
            is_busy.set()
            resume.wait(60)

        async def main() -> None:
            busy = asyncio.create_task(reactor.acall(keep_busy))
            await asyncio.sleep(0)
            is_busy.wait(60)
            with patch.object(reactor.waker, "wakeUp", wraps=reactor.waker.wakeUp) as wake_reactor:
                calls = asyncio.gather(*(reactor.acall(partial(int, number)) for number in range(50)))
                await asyncio.sleep(0)
                wakeups = wake_reactor.call_count  # once the thread goes on, other work may wake it, too
                resume.set()
                self.assertEqual(await calls, list(range(50)))
                await busy
            self.assertLessEqual(wakeups, 1)

        asyncio.run(main())

    def test_only_log_events_from_the_private_reactor_are_forwarded_to_logging(self) -> None:
        log = Logger("zlayer_consensus.example")
        with self.assertLogs("zlayer_consensus", "INFO") as logs:
            private_reactor().call(lambda: log.warn("{share} % full", share=90))
            log.warn("from the program's own reactor")
        self.assertEqual(logs.output, ["WARNING:zlayer_consensus.example:90 % full"])

    def test_exception_reaches_logging_as_printable_text_of_limited_length(self) -> None:
        error = ValueError("\x1b[2J" + "a" * 150_000)
        log = partial(Logger("zlayer_consensus.example").warn, "{error}", error=error, log_failure=Failure(error))
        with self.assertLogs("zlayer_consensus") as logs:
            private_reactor().call(log)
        self.assertRegex(logs.output[0], r"\A[ -~]{,3000}\nValueError: \?\[2J[ -~]{,3000}\Z")
        self.assertIn(error, logs.records[0].exc_info or ())
        self.flushLoggedErrors(ValueError)

    def test_private_reactor_does_not_become_the_io_thread_of_twisted(self) -> None:
        self.assertFalse(private_reactor().call(threadable.isInIOThread))
