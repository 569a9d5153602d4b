"""Shows on a terminal how far some blocking work has come, if that has several phases."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack
from time import monotonic
from typing import Any, Final, Self, TypeVar

import click

_T = TypeVar("_T")
_BAR_AFTER_SECONDS: Final = 0.5
"""A shorter phase only shows its name, so that quick work leaves nothing on the screen."""
_REDRAW_SECONDS: Final = 0.1
_ERASE_LINE: Final = "\r\x1b[K"


class Progress:
    """Names each phase on standard error, and shows a bar for a long one. It is silent unless that is a terminal.

    As a context manager, it calls :meth:`stop` at the end.
    """

    def __init__(self, is_wanted: bool = True) -> None:
        self._is_shown = is_wanted and sys.stderr is not None and sys.stderr.isatty()
        self._screen = ExitStack()
        """Ends the line of the present phase."""
        self._bar: Any = None
        self._drawn = 0
        """The position of the bar."""

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_exception: object) -> None:
        self.stop()

    def phase(self, label: str) -> None:
        """Name work that cannot be counted. It may interrupt that of :meth:`over`."""
        if self._is_shown:
            self.clear()
            _write(f"{label} ... ")
            self._screen.callback(_write, _ERASE_LINE)

    def over(self, label: str, items: Iterable[_T], total: int, size_of: Callable[[_T], int]) -> Iterator[_T]:
        """Iterate over items whose sizes add up to about ``total``. The phase begins when the first is asked for."""
        if not self._is_shown:
            return iter(items)
        return self._counted(label, items, total, size_of)

    def clear(self) -> None:
        """End the line of the present phase, so that something else can be printed."""
        self._bar = None
        self._screen.close()

    def stop(self) -> None:
        """Show nothing from now on."""
        self.clear()
        self._is_shown = False

    def _counted(self, label: str, items: Iterable[_T], total: int, size_of: Callable[[_T], int]) -> Iterator[_T]:
        self.phase(label)
        done = 0
        draw_at = monotonic() + _BAR_AFTER_SECONDS
        for item in items:
            if self._is_shown and monotonic() >= draw_at:
                self._draw(label, done, total)
                draw_at = monotonic() + _REDRAW_SECONDS
            yield item
            done += size_of(item)

        if self._bar is not None:
            self._draw(label, total, total)
        self.clear()

    def _draw(self, label: str, done: int, total: int) -> None:
        if self._bar is None:
            self.clear()
            self._bar = self._screen.enter_context(click.progressbar(length=total, label=label, file=sys.stderr))
            self._drawn = 0
        self._bar.update(done - self._drawn)
        self._drawn = done


def _write(text: str) -> None:
    sys.stderr.write(text)
    sys.stderr.flush()


NO_PROGRESS: Final = Progress(is_wanted=False)
