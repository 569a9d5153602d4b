"""The files of the benchmark that the documentation includes."""

from xml.etree import ElementTree

from twisted.trial.unittest import SynchronousTestCase

from benchmarks._report import DIRECTORY, load

from ._suite import FullSuite


class ReportTests(SynchronousTestCase):
    def test_charts_in_the_documentation_match_the_saved_results(self) -> None:
        for name, text in FullSuite().render(load()).items():
            found = (DIRECTORY / name).read_text(encoding="utf-8")
            self.assertEqual(found, text, f"{name} is out of date: run python -m benchmarks.contrib --redraw")

    def test_figures_in_the_readme_and_the_manual_match_the_saved_results(self) -> None:
        for path, text in FullSuite().pages(load()).items():
            found = path.read_text(encoding="utf-8")
            self.assertEqual(found, text, f"{path.name} is out of date: run python -m benchmarks.contrib --redraw")

    def test_charts_are_well_formed_xml(self) -> None:
        for text in FullSuite().render(load()).values():
            ElementTree.fromstring(text)
