"""The documentation has the figures of the saved results."""

import re

from twisted.trial.unittest import SynchronousTestCase

from ._page import PAGE
from ._report import load
from ._suite import Suite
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

        text = Suite().pages(results)[PAGE]
        self.assertIn("The median ratio of all 31 rows is 16.0.", text)
        self.assertEqual(re.findall(r"feature-(\d+)", text), [str(number) for number in range(31, 11, -1)])
        self.assertIn("with ``__post_init__``", text)
        self.assertIn("``survey``", text)
