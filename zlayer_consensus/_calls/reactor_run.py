"""Runs the program's reactor for as long as a method of a state machine waits, in a command that has no node."""

from __future__ import annotations

import signal
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from inspect import isawaitable
from threading import Thread
from typing import Any

from twisted.internet.defer import Deferred
from twisted.python.failure import Failure

from ..errors import CannotReplay


def finish_within(seconds: float, work: object) -> Any:
    """Return the result of a coroutine or a Deferred, or raise its exception. Any other value is returned as it is.

    If the work waits, the reactor runs meanwhile. That needs the main thread, and a reactor that is not running.

    :raises CannotReplay: if the work has not ended after ``seconds``. It is cancelled then.
    """

    async def run() -> object:
        return await work if isawaitable(work) else work

    ended: list[object] = []
    running = Deferred.fromCoroutine(run()).addBoth(ended.append)
    if not ended:
        _run_reactor(running, seconds)

    if not ended:
        running.cancel()
        raise CannotReplay(f"has not ended within {seconds:g} s")
    if isinstance(ended[0], Failure):
        ended[0].raiseException()
    return ended[0]


def _run_reactor(until: Deferred[Any], seconds: float) -> None:
    """Run the reactor until a Deferred fires, or for at most ``seconds``."""
    from twisted.internet import reactor as installed

    reactor: Any = installed
    reactor.getThreadPool().threadFactory = partial(Thread, daemon=True)  # one that hangs must not keep the process

    # Unlike stop, crash waits for no thread, and lets the reactor run again.
    limit = reactor.callLater(seconds, reactor.crash)
    _ = until.addBoth(lambda _: limit.reset(0) if limit.active() else None)
    try:
        with _interruptible(partial(reactor.callFromThread, reactor.crash)):
            reactor.run(installSignalHandlers=False)
    finally:
        if limit.active():
            limit.cancel()


@contextmanager
def _interruptible(end: Callable[[], object]) -> Iterator[None]:
    """Call ``end`` at SIGINT or SIGTERM, and repeat the signal after the block. A reactor would swallow its error."""
    received: list[int] = []

    def interrupted(number: int, _frame: object) -> None:
        received.append(number)
        end()

    # A shell makes its background jobs ignore SIGINT.
    heeded = [number for number in (signal.SIGINT, signal.SIGTERM) if signal.getsignal(number) != signal.SIG_IGN]
    former = {number: signal.signal(number, interrupted) for number in heeded}
    try:
        yield
    finally:
        for number, handler in former.items():
            signal.signal(number, handler)
    if received:
        signal.raise_signal(received[0])
