"""The demo's measurements and progress display."""

from __future__ import annotations

from collections.abc import Callable
from typing import TextIO


class AckClock:
    """Measures the longest time between two acknowledged writes."""

    def __init__(self, now: Callable[[], float]) -> None:
        self._now = now
        self.last = now()
        self.longest_gap = 0.0

    def acknowledged(self) -> None:
        """Record an acknowledged write."""
        now = self._now()
        self.longest_gap = max(self.longest_gap, now - self.last)
        self.last = now


class Progress:
    """A progress bar on a terminal; otherwise one line every few seconds."""

    _WIDTH = 30
    _EVERY = 3.0

    def __init__(self, title: str, total: int, stream: TextIO, now: Callable[[], float]) -> None:
        self._title = title
        self._total = total
        self._stream = stream
        self._now = now
        self._bar = stream.isatty()
        self._started = self._shown = now()
        self._done = self._bytes = 0

    def advance(self, size: int) -> None:
        """Record one finished item of ``size`` bytes."""
        self._done += 1
        self._bytes += size
        if self._now() - self._shown >= (0.1 if self._bar else self._EVERY) or self._done == self._total:
            self._show()

    def note(self, text: str) -> None:
        """Print a line above the bar."""
        if self._bar:
            self._stream.write("\r\x1b[K")
        self._stream.write(f"  {text}\n")
        if self._bar and self._done < self._total:
            self._show()
        self._stream.flush()

    def _show(self) -> None:
        now = self._now()
        self._shown = now
        rate = self._bytes / 1e6 / max(now - self._started, 1e-9)
        text = f"{self._title} {self._done}/{self._total}, {self._bytes / 1e6:.1f} MB, {rate:.1f} MB/s"
        if self._bar:
            filled = self._WIDTH * self._done // max(self._total, 1)
            end = "\n" if self._done == self._total else ""
            self._stream.write(f"\r\x1b[K  [{'#' * filled}{'.' * (self._WIDTH - filled)}] {text}{end}")
        else:
            self._stream.write(f"  {text}\n")
        self._stream.flush()
