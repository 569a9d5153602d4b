"""On a terminal, the commands that try an application say what they are doing."""

from __future__ import annotations

import contextlib
import io
import re
from contextlib import redirect_stderr, redirect_stdout
from itertools import count

from tests.kits.simulated_nodes.real_files import release
from zlayer_consensus._util import progress
from zlayer_consensus.cli._program import program

from ._helpers import CheckTestCase

SHOWS_CURSOR = "\x1b[?25h"
HIDES_CURSOR = "\x1b[?25l"


class Terminal(io.StringIO):
    def isatty(self) -> bool:
        return True


def shown_by(*arguments: object, errors: type[io.StringIO] = Terminal) -> str:
    """Run a command, and return its standard error."""
    with redirect_stderr(errors()) as stream, redirect_stdout(io.StringIO()), contextlib.suppress(SystemExit):
        program.main([*map(str, arguments)])
    return stream.getvalue()


def phases_in(text: str) -> list[str]:
    return re.findall(r"([a-z ]+) \.\.\. ", text)


def finished_bars_in(text: str) -> set[str]:
    return set(re.findall(r"([a-z][a-z ]+[a-z]) +\[#+\] +100%", text.replace(HIDES_CURSOR, "")))


class PhaseTests(CheckTestCase):
    def setUp(self) -> None:
        super().setUp()
        self.start(digest_interval=0.5, snapshot_policy="never")
        self.lend()
        self.snapshot()
        self.lend()
        self.cluster.run(2)
        self.replay = ("log", "replay", self.data, "--application", release("good"))
        self.patch(progress, "monotonic", lambda: 0.0)

    def slow_down(self) -> None:
        self.patch(progress, "monotonic", count().__next__)

    def test_quick_check_names_its_phases_and_erases_them(self) -> None:
        text = shown_by("check", release("good"), self.backup())
        self.assertEqual(
            list(dict.fromkeys(phases_in(text))),
            [
                "searching the entries",
                "loading the snapshot",
                "applying the entries",
                "hashing the state",
                "examining new fields",
            ],
        )
        self.assertEqual(text.count(" ... "), text.count(" ... \r\x1b[K"))
        self.assertEqual(finished_bars_in(text), {"verifying"})

    def test_long_phases_have_bars(self) -> None:
        self.slow_down()
        backup = self.backup()
        restore = ("restore", backup, "--out", self.root / "new", "--member", "1=a:1,a:2", "--yes", "--application")
        for command in ("check", release("good"), backup), (*restore, release("good")), (*self.replay, "--state"):
            bars = finished_bars_in(shown_by(*command))
            self.assertLessEqual({"searching the entries", "loading the snapshot", "applying the entries"}, bars)

    def test_bar_of_a_restore_ends_full(self) -> None:
        text = shown_by("restore", self.backup(), "--out", self.root / "new", "--member", "1=a:1,a:2", "--yes")
        self.assertIn("restoring", finished_bars_in(text), text)

    def test_check_of_a_node_names_its_phases(self) -> None:
        with redirect_stderr(Terminal()) as terminal:
            self.assertEqual(self.check_node("good")[0], 0)
        self.assertIn("loading the snapshot", phases_in(terminal.getvalue()))

    def test_replay_shows_no_progress_between_its_lines(self) -> None:
        self.slow_down()
        text = shown_by(*self.replay)
        self.assertEqual(finished_bars_in(text), {"searching the entries", "loading the snapshot"})
        self.assertGreater(text.rindex(SHOWS_CURSOR), text.rindex(HIDES_CURSOR))

    def test_pipes_and_json_get_no_progress(self) -> None:
        self.slow_down()
        self.assertNotIn("\r", shown_by(*self.replay, errors=io.StringIO))
        self.assertNotIn("\r", shown_by(*self.replay, "--json"))
