"""The files of the benchmark that the documentation includes."""

from twisted.trial.unittest import SynchronousTestCase

from ._report import DIRECTORY, load
from ._suite import Suite


class ReportTests(SynchronousTestCase):
    def test_tables_in_the_documentation_match_the_saved_results(self) -> None:
        for name, text in Suite().render(load()).items():
            found = (DIRECTORY / name).read_text(encoding="utf-8")
            self.assertEqual(found, text, f"{name} is out of date: run python -m benchmarks --redraw")

    def test_figures_in_the_readme_and_in_sentences_match_the_saved_results(self) -> None:
        for path, text in Suite().pages(load()).items():
            found = path.read_text(encoding="utf-8")
            self.assertEqual(found, text, f"{path.name} is out of date: run python -m benchmarks --redraw")
