"""Reads a response that starts with the progress of a snapshot.

Lines of text come first. Then one line of JSON has the result or the error. If that announces ``bytes``, they follow.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Final

from ._responses import MALFORMED, Response

_HEADER: Final = b"x-zlayer-progress"
ASK_FOR_PROGRESS: Final = {"X-ZLayer-Progress": "yes"}
"""A header rather than an option, because a member that does not know it ignores it."""
_MAX_LINE_BYTES: Final = 1 << 20


class ProgressReader:
    """Separates the parts of such a response.

    :ivar last: the latest line of progress.
    """

    def __init__(self, on_progress: Callable[[str], object]) -> None:
        self.last = ""
        self._on_progress = on_progress
        self._incomplete = b""
        self._outcome = b""
        self._following_bytes = 0

    @staticmethod
    def reads(status: int, headers: Mapping[bytes, bytes]) -> bool:
        """Return whether a response is of this kind."""
        return status == 200 and _HEADER in map(bytes.lower, headers)

    def feed(self, data: bytes) -> bytes:
        """Take a chunk of the body; return the part of it that follows the line of JSON."""
        while not self._outcome:
            line, newline, data = (self._incomplete + data).partition(b"\n")
            if not newline:
                self._incomplete = line[:_MAX_LINE_BYTES]
                break
            self._incomplete = b""

            if line.startswith(b"{"):
                self._outcome = line
            else:
                self.last = line.decode(errors="replace")
                self._on_progress(self.last)
        self._following_bytes += len(data)
        return data

    def response(self) -> Response | None:
        """Return the line of JSON as a response of its own; None if anything is missing.

        HTTP does not always show that: a proxy that uses version 1.0 takes a lost connection for the end of the body.
        """
        response = Response(200, {}, self._outcome)
        error = response.error()
        if error is not None:
            return Response(error.http_status, {}, self._outcome)
        with suppress(*MALFORMED):
            if json.loads(self._outcome).get("bytes", 0) == self._following_bytes:
                return response
        return None
