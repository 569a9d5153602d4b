"""Reports the error that ends a node, and ends the process of an embedded node if its program has asked for that."""

from __future__ import annotations

import os
import sys
import threading
from contextlib import suppress
from typing import NoReturn

from twisted.internet.error import CannotListenError

from ..._util.text import safe_text
from ...errors import ConsensusError, ExitCode, NodeStopped, exit_code_for
from ._log_writer import BackgroundWriter

_FLUSH_SECONDS = 3.0
"""How long :func:`exit_now` waits for the program's output."""


def explain(error: BaseException) -> tuple[ExitCode, str]:
    """Return the exit code for an error that ends the node, and one line that says what happened and what to do."""
    while isinstance(error, NodeStopped) and error.cause is not None:
        error = error.cause

    if isinstance(error, ConsensusError):
        code = error.exit_code
        text = f"{error}; {error.advice}" if error.advice else str(error)
    else:
        code = ExitCode.ADDRESS_IN_USE if isinstance(error, CannotListenError) else exit_code_for(error)
        text = f"{type(error).__name__}: {error}"
    return code, safe_text(" ".join(text.split()))


def print_error(line: str) -> None:
    """Write one line to the real standard error, which twistd's logging has replaced by then.

    It takes at most a second, even if standard error is a pipe that nobody reads.
    """
    if sys.__stderr__ is not None:
        writer = BackgroundWriter(sys.__stderr__)
        writer.write(f"zconsensus: {safe_text(line)}\n")
        writer.drain()


def exit_now(error: BaseException) -> NoReturn:
    """End the process of an embedded node, from any thread, with one line and the exit code for an error.

    Asking the program to end would lose the exit code. After SIGTERM, uvicorn ends with that signal, which systemd
    takes for a success, or with 0 if it is process 1. It also waits for open connections without a limit.
    """
    code, line = explain(error)
    try:
        threading.Timer(_FLUSH_SECONDS, os._exit, [code]).start()  # the output may be a pipe that nobody reads
        print_error(f"{line} (exit code {int(code)})")
        flush_output()
    finally:
        os._exit(code)


def flush_output() -> None:
    """Write what the standard streams have buffered."""
    for stream in (sys.stdout, sys.stderr, sys.__stdout__, sys.__stderr__):
        if stream is not None:
            with suppress(OSError):  # the terminal is closed
                stream.flush()
