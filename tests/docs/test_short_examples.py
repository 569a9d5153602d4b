"""Tests of the short programs in ``examples/``, which the documentation shows or names."""

from __future__ import annotations

import contextlib
import io
import re
import runpy
import textwrap
from typing import Any

import pytest
from twisted.internet import reactor
from twisted.trial.unittest import SynchronousTestCase, TestCase

from tests import DOCS
from tests.kits.cases.example_sites import ErrorHandlerCases
from tests.kits.examples import EXAMPLES, PROGRAMS, example
from tests.kits.system import free_ports
from zlayer_consensus import errors
from zlayer_consensus.network import ProbeRequest
from zlayer_consensus.testing._contracts._network import ENVELOPE


class ExamplesInDocumentationTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.pages = "\n".join(page.read_text(encoding="utf-8") for page in DOCS.rglob("*.rst"))
        self.examples = {name: path.read_text(encoding="utf-8") for name, path in PROGRAMS.items()}

    def test_programs_in_pages_are_exact_copies_of_example_files(self) -> None:
        """Pages contain copies, because a code host does not render ``literalinclude``."""
        self.assertNotIn("literalinclude::", self.pages)
        for block in re.findall(r'(?m)^\.\. code-block:: python\n\n(   """(?:.*\n)(?:\n|   .*\n)+)', self.pages):
            self.assertIn(textwrap.dedent(block).strip() + "\n", self.examples.values())

    def test_readme_names_every_example_once_under_its_folder(self) -> None:
        text = (EXAMPLES / "README.md").read_text(encoding="utf-8")
        folders = re.findall(r"(?m)^## `(\w+)/`.*\n\n((?:.+\n)+)", text)
        named = [EXAMPLES / folder / name for folder, lines in folders for name in re.findall(r"- `(\S+)`", lines)]
        self.assertTrue(named)
        of_the_toolkit = [path for path in PROGRAMS.values() if not path.is_relative_to(EXAMPLES / "contrib")]
        self.assertEqual(sorted(named), sorted(of_the_toolkit))

    def test_examples_that_pages_name_exist(self) -> None:
        named = {EXAMPLES / each for each in re.findall(r"\bexamples/([\w/]+\.\w+)", self.pages)}
        self.assertTrue(named)
        self.assertEqual([path for path in named if not path.is_file()], [])


class ThreeCoresExampleTests(SynchronousTestCase):
    def test_raft_cores_elect_one_leader_and_commit_the_proposed_entry(self) -> None:
        printed = io.StringIO()
        with contextlib.redirect_stdout(printed):
            names = runpy.run_path(str(EXAMPLES / "toolkit" / "three_cores.py"))
        states = names["states"]
        self.assertEqual(set(states), {1, 2, 3})
        for state in states.values():
            self.assertEqual(state, [None, None, b"hello"])
        leaders = [core for core in names["cores"].values() if core.leads]
        self.assertEqual(len(leaders), 1)
        self.assertEqual({core.leader_id for core in names["cores"].values()}, {leaders[0].leader_id})
        self.assertIn(f"node {leaders[0].leader_id} leads in term 1", printed.getvalue())


class SimulationExampleTests(SynchronousTestCase):
    @pytest.mark.slow
    def test_seat_application_passes_the_simulator(self) -> None:
        """Three of four runs must pass, because a run in which too little happens does not count as passed."""
        names = runpy.run_path(str(EXAMPLES / "toolkit" / "simulation.py"))
        report = names["simulate"](names["scenario"], seeds=range(1, 5))
        self.assertGreaterEqual(report.verdicts["passed"], 3)


class ErrorHandlersOfExamplesTests(ErrorHandlerCases, SynchronousTestCase):
    sites = ("flask_stock", "fastapi_stock")


TransportTests: Any = example("test_transport").TcpNetworkTests


class TransportFailoverTests(TestCase):
    async def test_example_transport_reports_a_refused_connection(self) -> None:
        """Followers need that to replace a killed leader before their election timeout."""
        network = example("transport").TcpNetwork(reactor)
        self.addCleanup(network.stop)
        (port,) = free_ports(1)
        with self.assertRaises(errors.PeerUnreachable) as caught:
            await network.call(f"127.0.0.1:{port}", ENVELOPE, ProbeRequest(), 30.0)
        self.assertTrue(caught.exception.refused)
