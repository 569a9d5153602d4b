"""How the process ends: one line, and an exit code that a supervisor can act on.

``twistd`` exits with 0 when a service fails after the reactor has started, and with 1 and a traceback before that
(``app.run``). Neither tells a supervisor whether a restart would help. So the exit code is set in an ``atexit``
handler, after twistd has cleaned up.
"""

from __future__ import annotations

import atexit
import os
import signal
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any, NoReturn

from twisted.internet.error import CannotListenError, ReactorNotRunning

from ...errors import ConsensusError, ExitCode, NodeStopped, exit_code_for
from ._log_writer import BackgroundWriter

_FLUSH_SECONDS = 3.0
"""How long :func:`exit_now` waits for the program's output."""


def explain(error: BaseException) -> tuple[ExitCode, str]:
    """Return the exit code for an error that ends the node, and one line that says what happened and what to do."""
    while isinstance(error, NodeStopped) and error.cause is not None:
        error = error.cause
    if not isinstance(error, ConsensusError):
        code = ExitCode.ADDRESS_IN_USE if isinstance(error, CannotListenError) else exit_code_for(error)
        text = f"{type(error).__name__}: {error}"
    else:
        code = error.exit_code
        text = f"{error}; {error.advice}" if error.advice else str(error)
    return code, " ".join(text.split())


def print_error(line: str) -> None:
    """Write one line to the real standard error, which twistd's logging has replaced by then.

    It takes at most a second, even if standard error is a pipe that nobody reads.
    """
    if sys.__stderr__ is not None:
        writer = BackgroundWriter(sys.__stderr__)
        writer.write(f"zconsensus: {line}\n")
        writer.drain()


@contextmanager
def exit_on_error() -> Iterator[None]:
    """Turn an error of this package into one line and its exit code, before there is a log."""
    try:
        yield
    except ConsensusError as error:
        code, line = explain(error)
        print_error(line)
        raise SystemExit(int(code)) from None


def exit_now(error: BaseException) -> NoReturn:
    """End the process of an embedded node, from any thread, with one line and the exit code for an error.

    Asking the program to end would lose the exit code. After SIGTERM, uvicorn ends with that signal, which systemd
    takes for a success, or with 0 if it is process 1. It also waits for open connections without a limit.
    """
    code, line = explain(error)
    try:
        threading.Timer(_FLUSH_SECONDS, os._exit, [code]).start()  # the output may be a pipe that nobody reads
        print_error(f"{line} (exit code {int(code)})")
        _flush_output()
    finally:
        os._exit(code)


def _flush_output() -> None:
    for stream in (sys.stdout, sys.stderr, sys.__stdout__, sys.__stderr__):
        if stream is not None:
            with suppress(OSError):  # the terminal is closed
                stream.flush()


def stop_on_signals(reactor: Any, daemonised: bool = False) -> None:
    """Shut down cleanly on SIGHUP too, and ignore further signals during the stop.

    SIGHUP means that the terminal was closed, and by default it kills the process immediately. A daemonised process has
    no terminal: there the signal comes from log rotation or a reload request, and is ignored so that it cannot take
    down a node. ``nohup`` is respected too.
    """
    stop = reactor.stop

    def stop_once() -> None:
        with suppress(ReactorNotRunning):
            stop()

    reactor.stop = stop_once  # which Twisted's signal handlers call
    if signal.getsignal(signal.SIGHUP) is signal.SIG_IGN:
        return
    # Use Twisted's SIGTERM handler: after the shutdown, the received signal terminates the process.
    signal.signal(signal.SIGHUP, signal.SIG_IGN if daemonised else reactor.sigTerm)


class ProcessExit:
    """The exit code of a process whose exit belongs to twistd.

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
        _flush_output()
        # The exit code of sys.exit() in here would be ignored.
        os._exit(self.code)
