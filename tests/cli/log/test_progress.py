"""Tests for progress bars. :mod:`tests.cli.log.test_diff` checks that they appear only on a terminal."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import NamedTuple
from unittest import mock

from tests.kits.cli import CliTestCase, make_log
from zlayer_consensus.cli._output import Output


class Bar(NamedTuple):
    """A progress bar and the steps by which it advanced."""

    label: str
    length: int
    steps: list[int]


@contextmanager
def recorded_bars() -> Iterator[list[Bar]]:
    """Collects the progress bars that a terminal would show."""
    bars: list[Bar] = []

    @contextmanager
    def progress(_out: Output, length: int, label: str) -> Iterator[Callable[[int], None]]:
        bars.append(Bar(label, length, []))
        yield bars[-1].steps.append

    with mock.patch.object(Output, "progress", progress):
        yield bars


class LogTests(CliTestCase):
    def setUp(self) -> None:
        super().setUp()
        make_log(self.data, 60)

    def bars(self, *arguments: object, exit_code: int = 0) -> list[Bar]:
        with recorded_bars() as bars:
            self.run_log(*arguments, exit_code=exit_code)
        for bar in bars:
            self.assertLessEqual(sum(bar.steps), bar.length, bar.label)
        return bars

    def test_filtered_dump_of_a_long_log_shows_a_progress_bar(self) -> None:
        filters = ("--term", 7), ("--type", "session"), ("--from", 40, "--term", 7)
        for some in filters:
            self.assertEqual([], self.bars("dump", self.data, *some))
        with mock.patch("zlayer_consensus.cli._log._dump._LONG", 0):
            found = [bar for some in filters for bar in self.bars("dump", self.data, *some)]
            self.assertEqual(3, len(found))
            self.assertEqual([bar.length for bar in found], [sum(bar.steps) for bar in found])
            # It counts what is read, and not what is skipped.
            self.assertLess(found[2].length, found[0].length)
            self.assertEqual([], self.bars("dump", self.data))
