"""Files and streams that the commands read and write. New files appear only when they are complete and durable."""

from __future__ import annotations

import os
import stat
import sys
from typing import BinaryIO

from .._util.sync import replace_file
from .._util.text import NotUtf8, decode_text
from ..errors import ExitCode
from ._exit import CommandFailed


def open_regular(path: str) -> BinaryIO:
    """Open a file for reading.

    :raises CommandFailed: if it is not a regular file. Opening a pipe, for example, would block.
    """
    try:
        file = os.fdopen(os.open(path, os.O_RDONLY | os.O_NONBLOCK), "rb")
    except FileNotFoundError:
        raise CommandFailed(f"{path} does not exist", ExitCode.CONFIGURATION) from None
    if stat.S_ISREG(os.fstat(file.fileno()).st_mode):
        return file
    file.close()
    raise CommandFailed(f"{path} is not a regular file", ExitCode.CONFIGURATION)


def standard_input() -> BinaryIO:
    """Return standard input, for binary data.

    :raises CommandFailed: if it is closed or a terminal.
    """
    if sys.stdin is None or sys.stdin.isatty():
        raise CommandFailed("nothing is piped into standard input", ExitCode.CONFIGURATION)
    return sys.stdin.buffer


def read_standard_input() -> str:
    """Return the text on standard input, which may also be typed.

    :raises CommandFailed: if it is closed, or is not UTF-8.
    """
    if sys.stdin is None:
        raise CommandFailed("standard input is closed", ExitCode.CONFIGURATION)
    try:
        return decode_text(sys.stdin.buffer.read())
    except NotUtf8 as error:
        raise CommandFailed(f"standard input {error}", ExitCode.CONFIGURATION) from None


def standard_output() -> BinaryIO:
    """Return standard output, for binary data.

    :raises CommandFailed: if it is closed or a terminal.
    """
    if sys.stdout is None:
        raise CommandFailed("standard output is closed", ExitCode.CONFIGURATION)
    if sys.stdout.isatty():
        raise CommandFailed("standard output is a terminal: redirect it, or name a file", ExitCode.CONFIGURATION)
    return sys.stdout.buffer


def write_new_file(path: str, data: bytes, mode: int = 0o600) -> None:
    """Write a new file, durably.

    :param mode: its permissions; by default, only its owner can read it.
    :raises CommandFailed: if the file exists.
    """
    if os.path.exists(path):
        raise CommandFailed(f"{path} exists already", ExitCode.CONFIGURATION)
    replace_file(path, data, mode)
