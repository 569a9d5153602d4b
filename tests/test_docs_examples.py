"""Tests of the short programs in ``examples/``, which the documentation shows or names."""

from __future__ import annotations

import contextlib
import io
import re
import runpy
import sys
import textwrap
from collections import deque
from typing import Any
from unittest.mock import patch

import pytest
from twisted.internet.defer import Deferred
from twisted.trial.unittest import SynchronousTestCase

from tests.kits.fake_cluster import ClientTestCase
from zlayer_consensus.errors import ConversionError, DomainError
from zlayer_consensus.kv import APPLICATION
from zlayer_consensus.storage import ApplyContext, FunctionStateMachine
from zlayer_consensus.testing import Cluster
from zlayer_consensus.testing._contracts._state_machine import restore_snapshot
from zlayer_consensus.testing.simulation import simulate

from . import DOCS, ROOT

EXAMPLES = ROOT / "examples"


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


class LeasesExampleTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.leases = runpy.run_path(str(EXAMPLES / "leases.py"))["leases"]

    def test_fencing_token_changes_only_when_the_owner_changes(self) -> None:
        with Cluster(self.leases) as cluster:
            first = cluster.propose(["door", "anna", 1000])
            self.assertEqual(cluster.propose(["door", "anna", 1000]), first)
            cluster.advance(1.2)
            self.assertGreater(cluster.propose(["door", "bert", 1000])[1], first[1])

    @pytest.mark.slow
    def test_lock_application_passes_the_simulator(self) -> None:
        report = simulate(
            self.leases, commands=lambda random, client: [random.choice("abc"), client, 1000], read=len, seeds=range(10)
        )
        self.assertGreater(report.verdicts["passed"], 6)


class RemindersExampleTests(SynchronousTestCase):
    def test_reminder_is_sent_by_the_new_leader_after_a_crash(self) -> None:
        reminders = runpy.run_path(str(EXAMPLES / "reminders.py"))["reminders"]
        with Cluster(reminders) as cluster, contextlib.redirect_stdout(io.StringIO()) as printed:
            number, _ = cluster.wait(cluster.node().propose_with_index(["remind", "tea", 5000]))
            cluster.crash(cluster.leader())
            cluster.advance(20.0)
            sent = f"sending reminder {number} in term {cluster.node().metrics().term}: tea"
            self.assertEqual(cluster.read(dict), {"waiting": [], "outbox": {}})
        self.assertEqual(sorted(printed.getvalue().splitlines()), ["due: tea", "due: tea", sent])


class JobsExampleTests(SynchronousTestCase):
    def test_commands_results_and_state_survive_encoding_unchanged(self) -> None:
        names = runpy.run_path(str(EXAMPLES / "jobs.py"))
        machine, types = names["jobs"].make_machine(), names["jobs"].types

        def work(index: int, command: Any) -> Any:
            job = machine.apply(types.decode_request(types.encode_request(command)), ApplyContext(index, 0, 0))
            self.assertEqual(types.decode_response(types.encode_response(job)), job)
            return job

        self.assertEqual(work(1, names["Add"]("sweep")), names["Job"](1, "sweep"))
        job = work(2, names["Finish"](1))
        self.assertEqual(job, names["Job"](1, "sweep", names["Status"].DONE))

        self.successResultOf(restore_snapshot(machine, machine.snapshot()))
        self.assertEqual(machine.state, names["Queue"]({1: job}, deque([1])))
        self.assertEqual(machine.state.last_done.maxlen, 100)


class NextNumberExampleTests(ClientTestCase):
    def test_concurrent_callers_get_different_numbers(self) -> None:
        next_number = runpy.run_path(str(EXAMPLES / "next_number.py"))["next_number"]
        numbers = [Deferred.fromCoroutine(next_number(self.client)) for _ in range(3)]
        self.wait(0)
        self.assertEqual(sorted(map(self.successResultOf, numbers)), [1, 2, 3])


class RefusalsExampleTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.names = runpy.run_path(str(EXAMPLES / "refusals.py"))

    def test_transfer_of_too_much_or_a_nonpositive_amount_is_refused_and_changes_nothing(self) -> None:
        machine = FunctionStateMachine({"anna": 100}, self.names["transfer"])

        def transfer(cents: int) -> Any:
            return machine.apply(self.names["Transfer"]("anna", "bert", cents), ApplyContext(1, 0, 0))

        self.assertEqual(transfer(70), 30)
        for cents in (31, 0, -1):
            self.assertEqual(self.assertRaises(DomainError, transfer, cents).reason, "not_covered")
        self.assertEqual(machine.state, {"anna": 30, "bert": 70})

    def test_malformed_command_cannot_be_encoded(self) -> None:
        for malformed in ({"source": "anna"}, self.names["Transfer"]("anna", "bert", "much")):
            self.assertRaises(ConversionError, self.names["bank"].types.encode_request, malformed)


with patch.object(sys, "path", [str(EXAMPLES), *sys.path]):
    TransportTests: Any = runpy.run_path(str(EXAMPLES / "test_transport.py"))["TcpNetworkTests"]
    LeaseTests: Any = runpy.run_path(str(EXAMPLES / "test_leases.py"))["LeaseTests"]
    UpgradeTests: Any = pytest.mark.slow(runpy.run_path(str(EXAMPLES / "test_limiter.py"))["UpgradeTests"])
