"""How the process ends: one line, and an exit code that a supervisor can act on.

``twistd`` exits with 0 when a service fails after the reactor has started, and with 1 and a traceback before that
(``app.run``). Neither tells a supervisor whether a restart would help. So the exit code is set in an ``atexit``
handler, after twistd has cleaned up.
"""

from __future__ import annotations

import atexit
import os
import signal
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any

from twisted.internet.error import ReactorNotRunning

from ...errors import ConsensusError, ExitCode
from ._failure import explain, flush_output, print_error


@contextmanager
def exit_on_error() -> Iterator[None]:
    """Turn an error of this package into one line and its exit code, before there is a log."""
    try:
        yield
    except ConsensusError as error:
        code, line = explain(error)
        print_error(line)
        raise SystemExit(int(code)) from None


def stop_on_signals(reactor: Any, daemonised: bool = False) -> None:
    """Shut down cleanly on SIGHUP too, and ignore further signals during the stop.

    SIGHUP means that the terminal was closed, and by default it kills the process immediately. A daemonised process has
    no terminal: there the signal comes from log rotation or a reload request, and is ignored so that it cannot take
    down a node. ``nohup`` is respected too.

    SIGUSR1 asks twistd to rotate its log. It must not kill the process either, even if there is no log file.
    """
    stop = reactor.stop

    def stop_once() -> None:
        with suppress(ReactorNotRunning):
            stop()

    reactor.stop = stop_once  # which Twisted's signal handlers call
    reactor.callWhenRunning(_reset_signals_in_children, reactor)  # twistd forks before that, to daemonise
    if signal.getsignal(signal.SIGUSR1) is signal.SIG_DFL:
        signal.signal(signal.SIGUSR1, ignore_signal)

    if signal.getsignal(signal.SIGHUP) is signal.SIG_IGN:  # as under nohup
        return
    # Use Twisted's SIGTERM handler: after the shutdown, the received signal terminates the process.
    signal.signal(signal.SIGHUP, signal.SIG_IGN if daemonised else reactor.sigTerm)


def ignore_signal(_number: int, _frame: object) -> None:
    """Do nothing. Unlike ``SIG_IGN``, this is not inherited by the programs that the application starts."""


def _reset_signals_in_children(reactor: Any) -> None:
    """Restore the default signal handlers in a forked child, so that signals end it, as ``multiprocessing`` expects.

    The inherited handlers of Twisted would only try to stop the reactor.
    """
    defaults: dict[int, Any] = {
        signal.SIGTERM: signal.SIG_DFL,
        signal.SIGHUP: signal.SIG_DFL,
        signal.SIGINT: signal.default_int_handler,
    }
    # Python discards a signal that reaches the child before it is set up, so they are blocked during the fork.
    block = partial(signal.pthread_sigmask, signal.SIG_BLOCK, defaults)
    unblock = partial(signal.pthread_sigmask, signal.SIG_UNBLOCK, defaults)

    def reset() -> None:
        for number, default in defaults.items():
            if signal.getsignal(number) in (reactor.sigTerm, reactor.sigInt):
                signal.signal(number, default)
        unblock()

    os.register_at_fork(before=block, after_in_parent=unblock, after_in_child=reset)


class ProcessExit:
    """Sets the exit code of a process that twistd ends.

    Install it before anything else registers with :mod:`atexit`: handlers run in reverse order, so this one comes last.
    A forked child inherits it, which is what daemonising needs.
    """

    def __init__(self) -> None:
        self.code: ExitCode | None = None

    def install(self) -> None:
        """Make the interpreter end with ``code``, if there is one by then."""
        atexit.register(self._leave)

    def _leave(self) -> None:
        if self.code is None:
            return
        flush_output()
        # The exit code of sys.exit() in here would be ignored.
        os._exit(self.code)
