"""Tests of the short programs in ``examples/contrib``, and of those in the pages of contrib."""

from __future__ import annotations

import contextlib
import io
import re
import runpy
import textwrap
from dataclasses import dataclass
from random import Random
from typing import Any
from unittest.mock import patch

import pytest
from twisted.internet.defer import Deferred
from twisted.trial.unittest import SynchronousTestCase

from tests import DOCS
from tests.contrib.kits.kv.fake_cluster import StoreClientTestCase
from tests.kits.cases.example_sites import ErrorHandlerCases
from tests.kits.examples import EXAMPLES, PROGRAMS, example
from tests.kits.simulated_nodes.disasters import back_up, restore
from tests.kits.simulated_nodes.node_cluster import DiskCluster
from zlayer_consensus import Application
from zlayer_consensus.contrib.replicated import command
from zlayer_consensus.testing import Cluster
from zlayer_consensus.testing.simulation import simulate


class ReadmeTests(SynchronousTestCase):
    def test_every_example_is_named_once_under_its_folder(self) -> None:
        home = EXAMPLES / "contrib"
        text = (home / "README.md").read_text(encoding="utf-8")
        folders = re.findall(r"(?m)^## `(\w+)/`.*\n\n((?:.+\n)+)", text)
        named = [home / folder / name for folder, lines in folders for name in re.findall(r"(?m)^- `(\S+)`", lines)]
        self.assertTrue(named)
        self.assertEqual(sorted(named), sorted(path for path in PROGRAMS.values() if path.is_relative_to(home)))


class ExamplesOfTestsTests(SynchronousTestCase):
    @pytest.mark.slow
    def test_tests_of_the_seats_and_the_shop_pass(self) -> None:
        names = vars(example("test_seats")) | vars(example("test_flask_seats")) | vars(example("test_shop"))
        tests = [each for name, each in names.items() if name.startswith("test_")]
        self.assertTrue(tests)
        for test in tests:
            test()


class IndexesPageTests(SynchronousTestCase):
    def test_pages_of_cards_are_json_arrays_whose_order_javascript_keeps(self) -> None:
        page = next(DOCS.rglob("indexes.rst")).read_text(encoding="utf-8")
        code = re.findall(r"(?m)^\.\. code-block:: python\n((?:\n|   .*\n)+)", page)[0]
        names: dict[str, Any] = {}
        exec(
            compile(textwrap.dedent(code).replace("limit=50", "limit=3"), "indexes.rst", "exec", dont_inherit=True),
            names,
        )
        board = names["Board"]

        def newest(after: int | None) -> Any:
            call = board.newest("plans", after)
            return Application(board).types.result_codec(call).to_json(cluster.query(call))

        with Cluster(board, 1) as cluster:
            for number in range(1, 8):
                cluster.propose(board.add(names["Card"]("plans", str(number))))
            first = newest(None)
            pages = [[card["title"] for _, card in each] for each in (first, newest(first[-1][0]))]
        self.assertEqual(pages, [["7", "6", "5"], ["4", "3", "2"]])


class LeasesExampleTests(SynchronousTestCase):
    def setUp(self) -> None:
        program = example("leases")
        self.documents, self.lost = program.Documents, program.LeaseLost

    @pytest.mark.slow
    def test_lease_keeps_its_token_while_it_is_renewed_and_gets_a_larger_one_after_it_has_expired(self) -> None:
        acquire = self.documents.acquire
        with Cluster(self.documents) as cluster:
            first = cluster.propose(acquire("plan", "anna", 30))
            cluster.propose(acquire("other", "anna", 30))
            for _ in range(3):
                cluster.skip(25)
                self.assertIsNone(cluster.propose(acquire("plan", "bert", 30)))
                self.assertEqual(cluster.propose(acquire("plan", "anna", 30)), first)
            cluster.skip(31)
            self.assertEqual(cluster.propose(acquire("plan", "bert", 30)), first + 2)

    @pytest.mark.slow
    def test_lease_ends_although_the_application_has_an_expiry_of_its_own(self) -> None:
        def _expire(self: Any, name: str) -> None:
            pass

        application: Any = dataclass(type("App", (self.documents,), {"_expire": command(_expire)}))
        with Cluster(application) as cluster:
            cluster.propose(application.acquire("plan", "anna", 30))
            cluster.skip(31)
            self.assertIsNotNone(cluster.propose(application.acquire("plan", "bert", 30)))

    @pytest.mark.slow
    def test_document_is_saved_only_with_the_token_of_its_current_lease(self) -> None:
        documents = self.documents
        with Cluster(documents) as cluster:
            old = cluster.propose(documents.acquire("plan", "anna", 30))
            cluster.propose(documents.save("plan", "first", old))
            cluster.skip(31)
            self.assertRaises(self.lost, cluster.propose, documents.save("plan", "expired", old))
            cluster.propose(documents.acquire("plan", "bert", 30))
            self.assertRaises(self.lost, cluster.propose, documents.save("plan", "replaced", old))
            self.assertEqual(cluster.query(documents.text("plan")), "first")

    @pytest.mark.slow
    def test_restored_cluster_keeps_the_timers_and_repeats_no_token_that_the_backup_lacks(self) -> None:
        application = Application(self.documents)
        cluster = DiskCluster(self, application=lambda: (application.make_machine(),))
        cluster.application = application

        def acquire(name: str, owner: str) -> Any:
            return cluster.result(cluster.leader().propose(self.documents.acquire(name, owner, 30)))

        leader = cluster.bootstrap(1, 2, 3)
        acquire("saved", "anna")
        backup = back_up(cluster, leader)
        lost = acquire("lost", "anna")
        restore(cluster, backup, 1, 2, 3, time_ms=1_800_000_000_000)
        for node_id in (1, 2, 3):
            cluster.make(node_id)
        self.assertGreater(acquire("lost", "bert"), lost)
        self.assertIsNone(acquire("saved", "bert"))
        cluster.run(31, step=0.05)
        self.assertGreater(acquire("saved", "bert"), lost)

    @pytest.mark.slow
    def test_documents_pass_the_simulator(self) -> None:
        def commands(random: Random, client: int) -> Any:
            name, documents = random.choice("abc"), self.documents
            acquire = documents.acquire(name, f"client {client}", random.random())
            return random.choice([acquire, documents.save(name, "text", random.randint(1, 9)), documents.text(name)])

        self.assertGreater(simulate(self.documents, commands=commands, seeds=(54, 152, 317)).verdicts["passed"], 1)


class RemindersExampleTests(SynchronousTestCase):
    @pytest.mark.slow
    def test_reminder_is_sent_by_the_new_leader_after_a_crash(self) -> None:
        program = example("reminders")
        with Cluster(program.reminders) as cluster, contextlib.redirect_stdout(io.StringIO()) as printed:
            cluster.propose(program.Reminders.remind("tea", 5))
            cluster.crash(cluster.wait_for_leader())
            cluster.advance(20.0)
            with patch("subprocess.run") as run:
                cluster.run_tasks()
            self.assertEqual(cluster.pending_tasks(), [])
        self.assertEqual([each.kwargs["input"] for each in run.call_args_list], ["tea"])
        self.assertEqual(printed.getvalue().splitlines(), ["due: tea", "due: tea"])


class NextNumberExampleTests(StoreClientTestCase):
    def test_concurrent_callers_get_different_numbers(self) -> None:
        next_number = runpy.run_path(str(EXAMPLES / "contrib" / "store" / "next_number.py"))["next_number"]
        numbers = [Deferred.fromCoroutine(next_number(self.client)) for _ in range(3)]
        self.wait(0)
        self.assertEqual(sorted(map(self.successResultOf, numbers)), [1, 2, 3])


class ErrorHandlersOfExamplesTests(ErrorHandlerCases, SynchronousTestCase):
    sites = ("flask_seats", "fastapi_counter", "shop", "board_site")

    def refusal(self) -> Exception:
        refusal: Exception = example("board").Refused("no")
        return refusal
