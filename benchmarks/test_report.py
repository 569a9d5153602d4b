"""The documentation has the figures of the saved results."""

import io
import re
import signal
import sys
from collections.abc import Iterator

from twisted.trial.unittest import SynchronousTestCase

from . import _command
from ._page import PAGE
from ._report import load
from ._suite import Suite
from ._survey_page import SURVEY_PAGE
from .survey._rows import Result, Row, as_saved, known


class ReportTests(SynchronousTestCase):
    def test_figures_in_the_readme_and_the_manual_match_the_saved_results(self) -> None:
        for path, text in Suite().pages(load()).items():
            found = path.read_text(encoding="utf-8")
            self.assertEqual(found, text, f"{path.name} is out of date: run python -m benchmarks --redraw")

    def test_page_shows_the_worst_rows_of_a_saved_survey_first(self) -> None:
        rows = [
            Row(f"feature-{number}", "node", "with __post_init__", known(0), known(0), "pickle")
            for number in range(1, 32)
        ]
        saved = [as_saved(Result(row, ours=number, baseline=1.0)) for number, row in enumerate(rows, start=1)]
        results = load()
        results["survey"] = {"about": results["libraries"]["about"], "rows": saved}

        text = Suite().pages(results)[SURVEY_PAGE]
        self.assertIn("The median ratio of all 31 rows is 16.0.", text)
        self.assertEqual(re.findall(r"feature-(\d+)", text), [str(number) for number in range(31, 11, -1)])
        self.assertIn("with `__post_init__` ", text)

    def test_page_describes_each_machine_once_and_lists_its_runs(self) -> None:
        results = load()
        about = results["libraries"]["about"] | {"machine": "the first"}
        for result in results.values():
            result["about"] = about
        results["log"]["about"] = about | {"load": "9.9", "disk": about["disk"].rpartition("takes")[0] + "takes 7.0 ms"}
        results["codec"]["about"] = about | {"machine": "the second"}

        text = Suite().pages(results)[PAGE]
        self.assertEqual(re.findall(r"Machine: (the \w+)", text), ["the first", "the second"])
        self.assertRegex(text, r"(?s)the first.* 9\.9 +7\.0 ms +log\n.*the second.* codec\n")

    def test_only_parts_with_rounds_are_saved_with_their_number(self) -> None:
        class OneRow(Suite):
            def missing(self) -> list[str]:
                return []

            def measure(self, *_: object) -> Iterator[dict[str, object]]:
                yield {}

        rounds = {}
        self.patch(sys, "argv", ["benchmarks", "log", "messages", "--save", "--rounds", "5"])
        self.patch(sys, "stdout", io.StringIO())
        self.patch(signal, "signal", lambda *_: None)
        self.patch(_command, "describe", lambda _: {})
        self.patch(_command, "redraw", lambda _: None)
        self.patch(_command, "save", lambda part, about, _: rounds.update({part: about["rounds"]}))

        _command.main(OneRow())
        self.assertEqual(rounds, {"log": "5", "messages": "1"})
