"""The lines of ``zconsensus log replay``: the JSON that proposes a command again, rises of the version, ``--only``."""

from __future__ import annotations

import json
from dataclasses import dataclass
from typing import Any

import pytest

import zlayer_consensus as zc
from tests.kits.applications import library, stock_orders
from tests.kits.simulated_nodes.real_files import LibraryTestCase, release

plain = zc.Application(
    lambda: zc.FunctionStateMachine([], lambda _state, _command: None), types=zc.declare_raft_types(client_commands=Any)
)


@dataclass
class Shelves:
    count: int = 0


migrating = zc.Application(
    lambda: zc.FunctionStateMachine(Shelves(), lambda shelves, _command: shelves.count),
    name="library",
    types=library.TYPES,
    version=2,
    previous=library.good,
    migrate=lambda old, _context: Shelves(old.count),
)


@pytest.mark.slow
class LineTests(LibraryTestCase):
    def lines(self, name: str, *options: object) -> list[str]:
        return self.run_log("replay", self.data, "--application", name, *options).stdout.splitlines()

    def objects(self, name: str, *options: object) -> list[dict[str, Any]]:
        return list(map(json.loads, self.lines(name, "--json", *options)))

    def propose(self, *commands: object) -> None:
        for command in commands:
            self.cluster.result(self.node.propose(command))

    def deploy(self, application: zc.Application) -> None:
        self.cluster.stop(1)
        self.cluster.application = application
        self.node = self.cluster.make(1)
        self.cluster.until(lambda: self.node.metrics().cluster_version == 2)

    def test_command_has_its_name_and_body_beside_its_payload(self) -> None:
        self.start(stock_orders.application)
        self.propose(stock_orders.Resize(stock_orders.Size.LARGE), stock_orders.Audit())
        resize, audit = self.objects(f"{stock_orders.__name__}:application")

        self.assertEqual((resize["name"], resize["body"]), ("Resize", {"size": "l"}))
        self.assertEqual(resize["payload"], {"type": "Resize", "size": "LARGE"})
        self.assertEqual((audit["name"], audit["no_body"]), ("Audit", "it is not of a class in client_commands"))
        self.assertEqual(("no_body" in resize, "body" in audit), (False, False))

    def test_plain_command_is_named_by_its_only_key(self) -> None:
        self.start(plain)
        self.propose({"put": {"key": "a"}}, ["put", "a"])
        found = [(each["name"], each.get("body")) for each in self.objects(f"{__name__}:plain")]
        self.assertEqual(found, [("put", {"key": "a"}), (None, None)])
        self.assertEqual(len(self.lines(f"{__name__}:plain", "--only=put")), 1)

    def test_only_hides_other_lines_but_their_entries_are_applied(self) -> None:
        self.start()
        self.lend(2)
        self.propose(library.Return("book-1"))
        self.cluster.run(library.LOAN_MS / 1000 + 1)

        [line] = self.lines(release("good"), "--only=Return")
        self.assertRegex(line, r"Return\(book='book-1'\) -> 2$")
        names = [each["name"] for each in self.objects(release("good"), "--only=Return", "--only=Lend")]
        self.assertEqual(names, ["Lend", "Lend", "Return"])

    def test_only_refuses_an_unknown_class_and_the_option_state(self) -> None:
        self.start()
        replay = ("replay", self.data, "--application", release("good"))
        self.assertIn("commands are Lend, Return", self.run_log(*replay, "--only=Lent", exit_code=2).stderr)
        self.assertIn("with --state", self.run_log(*replay, "--only=Lend", "--state", exit_code=2).stderr)

    def test_migration_has_a_line_between_the_commands(self) -> None:
        self.start(snapshot_policy="never")
        self.lend()
        self.deploy(migrating)
        self.lend()

        _, line, _ = self.lines(f"{__name__}:migrating", "--from=1")
        self.assertRegex(line, "Z  MIGRATION from version 1 to version 2$")
        _, rise, _ = self.objects(f"{__name__}:migrating", "--from=1")
        self.assertEqual([rise[key] for key in ("kind", "old", "new", "migrated")], ["version", 1, 2, True])
        self.assertEqual(rise["index"], int(line.split()[0]))

    def test_rise_without_a_migration_is_not_called_one(self) -> None:
        self.start(snapshot_policy="never")
        self.deploy(library.good_2)
        [line] = self.lines(release("good_2"), "--from=1")
        self.assertRegex(line, "Z  RISE from version 1 to version 2$")

    def test_first_version_of_a_cluster_is_no_rise(self) -> None:
        self.start(migrating)
        self.assertEqual(self.lines(f"{__name__}:migrating"), [])
