"""``check`` and ``--check`` refuse a new field that a constructor computes, unless a start would accept it."""

from __future__ import annotations

from tests.kits.applications import orders
from zlayer_consensus.errors import ExitCode

from ._helpers import CheckTestCase

COMPUTING = f"{orders.__name__}:COMPUTING"
MIGRATING = f"{orders.__name__}:MIGRATING"
REFUSED = "WithTotal.total is new"


class ComputedFieldTests(CheckTestCase):
    def test_checks_refuse_it_and_restore_accepts_it(self) -> None:
        self.start(orders.FIRST)
        self.cluster.result(self.node.propose([1, 2]))
        backup = self.backup()

        self.assertIn(REFUSED, self.run_program("check", COMPUTING, backup, exit_code=ExitCode.OUTDATED).stderr)
        code, output = self.check_node(COMPUTING)
        self.assertEqual((code, REFUSED in output), (ExitCode.OUTDATED, True), output)
        self.assertEqual(self.check_node(MIGRATING)[0], 0)

        options = ("--out", self.root / "new", "--member", "1=a:1,a:2", "--yes", "--application", COMPUTING)
        self.run_program("restore", backup, *options)

    def test_check_of_a_node_passes_if_the_release_has_started_there(self) -> None:
        self.start(orders.FIRST, (1, 2, 3))
        self.cluster.stop(1)
        self.cluster.application = orders.COMPUTING
        node = self.cluster.make(1)
        for command in ([], 3):
            self.cluster.result(self.cluster.leader().propose(command))
        self.assertEqual(self.cluster.result(node.read_state(orders.totals)), [0])
        self.cluster.stop(1)
        self.assertEqual(self.check_node(COMPUTING)[0], 0)
