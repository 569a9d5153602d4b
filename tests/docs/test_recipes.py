"""Tests of the programs in docs/tasks/recipes.rst."""

from __future__ import annotations

import sqlite3
from collections.abc import Callable
from typing import Any

from twisted.internet.defer import Deferred, succeed
from twisted.trial.unittest import SynchronousTestCase

from tests.kits.examples import example
from tests.kits.simulated_nodes.disasters import back_up, restore
from tests.kits.simulated_nodes.node_cluster import DiskCluster
from tests.kits.simulated_nodes.real_files import LibraryTestCase
from zlayer_consensus import DomainError, TimerFired
from zlayer_consensus.errors import CommandRefused, ConversionError
from zlayer_consensus.testing import Cluster


class GuardTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.accounts = example("guarded_accounts")
        self.cluster = self.enterContext(Cluster(self.accounts.application))

    def test_bug_in_plan_fails_one_call_and_is_reported(self) -> None:
        accounts, cluster = self.accounts, self.cluster
        plan = accounts.plan
        self.patch(accounts, "plan", lambda state, command: {"anna": plan}[command.account](state, command))

        error = self.assertRaises(CommandRefused, cluster.propose, accounts.Deposit("bert", 5))
        self.assertEqual(error.reason, "check_failed")
        self.flushLoggedErrors(KeyError)
        cluster.propose(accounts.Deposit("anna", 5))
        self.assertEqual(cluster.read_state(lambda state: state.balances), {"anna": 5})

        [problem] = cluster.node(cluster.wait_for_leader()).metrics().problems
        self.assertEqual((problem.kind, problem.subject), ("calls_fail", "Deposit"))

    def test_apply_decides_on_refusals_with_the_commands_in_flight(self) -> None:
        accounts, cluster = self.accounts, self.cluster
        leader = cluster.node(cluster.wait_for_leader())
        transfer = accounts.Transfer("anna", "bert", 3)
        _, paid, declined = (leader.propose(each) for each in (accounts.Deposit("anna", 5), transfer, transfer))

        cluster.wait(paid)
        self.assertEqual(self.assertRaises(DomainError, cluster.wait, declined).reason, "declined")
        self.assertEqual(cluster.read_state(lambda state: state.balances), {"anna": 2, "bert": 3})


class TimerTests(SynchronousTestCase):
    def test_seat_expires_after_its_last_reservation_also_under_another_leader(self) -> None:
        reservations = example("reservations")
        cluster = self.enterContext(Cluster(reservations.application))
        cluster.propose(reservations.Reserve("A1", 30))
        cluster.propose(reservations.Reserve("B2", 30))
        cluster.skip(20)
        cluster.propose(reservations.Reserve("A1", 30))

        cluster.snapshot()
        cluster.crash(cluster.wait_for_leader())
        changes: list[Any] = []
        cluster.node(cluster.wait_for_leader()).on_state_change(changes.append)
        self.assertEqual(cluster.read_state(lambda state: set(state.deadlines)), {"A1", "B2"})

        cluster.skip(20)
        self.assertEqual(cluster.read_state(lambda state: set(state.deadlines)), {"A1"})

        cluster.skip(20)
        self.assertEqual(cluster.read_state(lambda state: state), reservations.Reservations())
        expired = [seat for change in changes if isinstance(change, TimerFired) for seat in change.result]
        self.assertEqual(expired, ["B2", "A1"])


class CatalogTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.catalog = example("catalog")
        self.client = self.enterContext(Cluster(self.catalog.application, 1)).client()

    def load(self, count: int) -> list[Any]:
        """Load products in reverse order, and return them in the order of their names."""
        products = [self.catalog.Product(f"product {number:05}", number) for number in range(count)]
        example("bulk_load").load(self.client, (f"{each.name},{each.cents}" for each in reversed(products)))
        return products

    def test_load_that_is_repeated_stores_each_product_once(self) -> None:
        self.load(150)
        products = self.load(250)
        self.assertEqual(list(self.catalog.all_products(self.client)), products)

    def test_pages_repeat_no_product_if_an_earlier_one_is_added_meanwhile(self) -> None:
        self.patch(self.catalog, "PAGE_SIZE", 3)
        products = self.load(7)
        reading = self.catalog.all_products(self.client)
        first = next(reading)

        self.client.propose(self.catalog.Put([self.catalog.Product("apple", 1)]))
        self.assertEqual([first, *reading], products)

    def test_page_can_have_the_documented_number_of_products_and_no_more(self) -> None:
        codec = self.catalog.TYPES.result_codec(self.catalog.Page())
        products = [self.catalog.Product("apple", 1)] * 13_107
        codec.encode(products)
        self.assertRaises(ConversionError, codec.encode, [*products, products[0]])


class Database:
    """Stands in for a ``ConnectionPool``, without threads. It can commit a transaction and never report that."""

    def __init__(self) -> None:
        self.connection = sqlite3.connect(":memory:")
        self.transactions = 0
        self.loses_replies = False

    def runInteraction(self, interaction: Callable[..., None], *arguments: object) -> Deferred[None]:
        with self.connection:
            interaction(self.connection.cursor(), *arguments)
        self.transactions += 1

        if self.loses_replies:
            return Deferred()
        return succeed(None)

    def items(self) -> list[str]:
        return [item for (item,) in self.connection.execute("SELECT item FROM sales ORDER BY number")]


class OutboxTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.outbox = example("outbox")
        self.database = Database()
        self.addCleanup(self.database.connection.close)
        self.patch(self.outbox, "database", lambda: self.database)
        self.application = self.outbox.application

    def test_sale_is_inserted_once_if_the_leader_crashes_before_it_has_recorded_the_delivery(self) -> None:
        cluster = self.enterContext(Cluster(self.application))
        self.database.loses_replies = True
        cluster.propose(self.outbox.Sell("apple"))
        cluster.propose(self.outbox.Sell("apple"))
        cluster.advance_until(lambda: self.database.transactions == 1)
        self.assertEqual(self.database.items(), ["apple"])

        self.database.loses_replies = False
        cluster.crash(cluster.wait_for_leader())
        cluster.propose(self.outbox.Sell("pear"))
        cluster.advance_until(lambda: not cluster.query(self.outbox.Pending()))
        self.assertEqual(self.database.items(), ["apple", "apple", "pear"])

    def test_restored_cluster_neither_repeats_a_delivered_sale_nor_loses_a_new_one(self) -> None:
        cluster = DiskCluster(self, application=lambda: (self.application.make_machine(),))
        cluster.application = self.application

        def sell(item: str) -> None:
            cluster.result(cluster.leader().propose(self.outbox.Sell(item)))

        def deliver() -> None:
            leader = cluster.leader()
            leader.while_leader(self.application.while_leader)
            cluster.result(leader.wait_until(lambda state: not state.rows))

        leader = cluster.bootstrap(1, 2, 3)
        sell("in the backup")
        backup = back_up(cluster, leader)
        sell("after the backup")
        deliver()

        restore(cluster, backup, 1, 2, 3, time_ms=1_800_000_000_000)
        for node_id in (1, 2, 3):
            cluster.make(node_id)
        sell("after the restore")
        deliver()
        self.assertEqual(self.database.items(), ["in the backup", "after the backup", "after the restore"])


class OutboxToolsTests(LibraryTestCase):
    def test_check_and_log_replay_use_the_application_without_its_database(self) -> None:
        outbox = example("outbox")
        self.start(outbox.application.replace(while_leader=None))
        self.cluster.result(self.node.propose(outbox.Sell("apple")))

        self.assertIn("sales can use the data", self.run_program("check", "outbox:application", self.backup()).stdout)
        self.assertIn(
            "apple", self.run_log("replay", self.data, "--application", "outbox:application", "--state").stdout
        )
        self.assertEqual(outbox.database.cache_info().misses, 0)
