"""Tests of the short programs in ``examples/``, which the documentation shows or names."""

from __future__ import annotations

import contextlib
import io
import re
import runpy
import sys
import textwrap
from typing import Any
from unittest.mock import patch

import pytest
from twisted.internet.defer import Deferred
from twisted.trial.unittest import SynchronousTestCase

from tests.kits.examples import EXAMPLES, example
from tests.kits.fake_cluster import ClientTestCase
from zlayer_consensus.kv import APPLICATION
from zlayer_consensus.testing import Cluster

from . import DOCS


class ExamplesInDocumentationTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.pages = "\n".join(page.read_text(encoding="utf-8") for page in DOCS.rglob("*.rst"))
        self.examples = {path.name: path.read_text(encoding="utf-8") for path in EXAMPLES.iterdir() if path.is_file()}

    def test_programs_in_pages_are_exact_copies_of_example_files(self) -> None:
        """Pages contain copies, because a code host does not render ``literalinclude``."""
        self.assertNotIn("literalinclude::", self.pages)
        for block in re.findall(r'(?m)^\.\. code-block:: python\n\n(   """(?:.*\n)(?:\n|   .*\n)+)', self.pages):
            self.assertIn(textwrap.dedent(block).strip() + "\n", self.examples.values())

    def test_every_example_is_shown_or_named_in_a_page(self) -> None:
        shown = {name for name, code in self.examples.items() if textwrap.indent(code, "   ") in self.pages}
        named = set(re.findall(r"\bexamples/(\w+\.\w+)", self.pages))
        self.assertEqual(shown | named, set(self.examples))


class StoreServiceExampleTests(SynchronousTestCase):
    def test_watch_reports_the_deletion_when_the_lease_expires(self) -> None:
        main = runpy.run_path(str(EXAMPLES / "store_service.py"))["main"]
        with Cluster(APPLICATION, 1) as cluster, contextlib.redirect_stdout(io.StringIO()) as printed:
            cluster.wait(main(cluster.node()))
        self.assertEqual(printed.getvalue(), "workers/a is gone\n")


class ThreeCoresExampleTests(SynchronousTestCase):
    def test_raft_cores_elect_one_leader_and_commit_the_proposed_entry(self) -> None:
        printed = io.StringIO()
        with contextlib.redirect_stdout(printed):
            names = runpy.run_path(str(EXAMPLES / "three_cores.py"))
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
        names = runpy.run_path(str(EXAMPLES / "simulation.py"))
        report = names["simulate"](names["scenario"], seeds=range(1, 5))
        self.assertGreaterEqual(report.verdicts["passed"], 3)


class RemindersExampleTests(SynchronousTestCase):
    def test_reminder_is_sent_by_the_new_leader_after_a_crash(self) -> None:
        program = example("reminders")
        with Cluster(program.reminders) as cluster, contextlib.redirect_stdout(io.StringIO()) as printed:
            number, _ = cluster.wait(cluster.node().propose_with_index(program.Reminders.remind("tea", 5)))
            cluster.crash(cluster.leader())
            cluster.advance(20.0)
            sent = f"sending reminder {number} in term {cluster.node().metrics().term}: tea"
            self.assertEqual(cluster.read(vars), {"outbox": {}})
        self.assertEqual(sorted(printed.getvalue().splitlines()), ["due: tea", "due: tea", sent])


class NextNumberExampleTests(ClientTestCase):
    def test_concurrent_callers_get_different_numbers(self) -> None:
        next_number = runpy.run_path(str(EXAMPLES / "next_number.py"))["next_number"]
        numbers = [Deferred.fromCoroutine(next_number(self.client)) for _ in range(3)]
        self.wait(0)
        self.assertEqual(sorted(map(self.successResultOf, numbers)), [1, 2, 3])


with patch.object(sys, "path", [str(EXAMPLES), *sys.path]):
    TransportTests: Any = runpy.run_path(str(EXAMPLES / "test_transport.py"))["TcpNetworkTests"]
