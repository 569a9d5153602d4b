"""Maps the outcome of a command to an :class:`~zlayer_consensus.errors.ExitCode`, and prints its error."""

from __future__ import annotations

import os
import signal
import sys
import threading
import traceback
from collections.abc import Iterator
from contextlib import contextmanager
from io import StringIO

import click

from .._util.text import safe_text
from ..errors import ConsensusError, ExitCode, VersionTooOld, WrongApplication, exit_code_for
from ._output import printable


class CommandFailed(click.ClickException):
    """A command cannot do what it was asked to do.

    :param message: the reason.
    """

    def __init__(self, message: str, exit_code: ExitCode) -> None:
        super().__init__(message)
        self.code = exit_code


@contextmanager
def exit_codes() -> Iterator[None]:
    """Turn an exception of a command into its exit code, and one line on standard error.

    SIGTERM ends a command as Ctrl-C does, so that no unfinished files are left.
    """
    try:
        with _terminable():
            yield
    except click.exceptions.Exit:
        raise
    except CommandFailed as error:
        _say(error)
        raise click.exceptions.Exit(error.code) from None
    except click.ClickException as error:
        shown = StringIO()
        error.show(shown)
        click.echo(_printable_lines(shown.getvalue()), err=True, nl=False)
        raise click.exceptions.Exit(ExitCode.CONFIGURATION) from None
    except (KeyboardInterrupt, click.Abort):
        click.echo("interrupted", err=True)
        raise click.exceptions.Exit(ExitCode.CANCELLED) from None
    except BrokenPipeError:
        # Python flushes stdout at exit, which would raise the error again.
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        raise click.exceptions.Exit(ExitCode.BROKEN_PIPE) from None
    except Exception as error:
        if isinstance(error, ConsensusError | OSError):
            _say(error)
        else:
            click.echo(safe_text(traceback.format_exc()), err=True, nl=False)
        raise click.exceptions.Exit(exit_code_for(error)) from None


@contextmanager
def _terminable() -> Iterator[None]:
    """Raise :exc:`KeyboardInterrupt` at SIGTERM."""
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    former = signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        yield
    finally:
        signal.signal(signal.SIGTERM, former)


def _say(error: Exception) -> None:
    click.echo(safe_text(_printable_lines(f"error: {_text_of(error)}")), err=True)


def _text_of(error: Exception) -> str:
    """Return the text of an error. One that speaks to a starting node is worded for a command that reads saved data."""
    match error:
        case VersionTooOld(what="application version"):
            return (
                f"the data needs application version {error.needed}, and the given application has version "
                f"{error.understood}; name a release with version {error.needed} or later"
            )
        case VersionTooOld():
            return (
                f"the data needs {error.what} {error.needed}, and this command has {error.what} {error.understood}; "
                "use the version of zlayer-consensus that has written the data, or a later one"
            )
        case WrongApplication(recorded="none"):
            return f"the data is from a cluster without an application, so {error.running} cannot use it"
        case WrongApplication():
            return (
                f"the data belongs to {error.recorded}, and the given application is {error.running}. "
                f"If the application was only renamed, keep its old name: give it name={error.recorded!r}"
            )
    return str(error)


def _printable_lines(message: str) -> str:
    """Escape control characters, such as those of a file name, but keep the lines of a message."""
    return "\n".join(map(printable, message.split("\n")))
