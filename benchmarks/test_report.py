"""The files of the benchmark that the documentation includes."""

from xml.etree import ElementTree

from twisted.trial.unittest import SynchronousTestCase

from ._readme import README, with_table
from ._report import DIRECTORY, load, render


class ReportTests(SynchronousTestCase):
    def test_tables_and_charts_in_the_documentation_match_the_saved_results(self) -> None:
        for name, text in render(load()).items():
            found = (DIRECTORY / name).read_text(encoding="utf-8")
            self.assertEqual(found, text, f"{name} is out of date: run python -m benchmarks._report")

    def test_table_in_the_readme_matches_the_saved_results(self) -> None:
        text = README.read_text(encoding="utf-8")
        self.assertEqual(text, with_table(text, load()), "run python -m benchmarks._report")

    def test_charts_are_well_formed_xml(self) -> None:
        for name, text in render(load()).items():
            if name.endswith(".svg"):
                ElementTree.fromstring(text)
