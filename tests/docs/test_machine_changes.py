"""The code and the command on the pages about releases and migrations do what the pages say."""

from __future__ import annotations

import re
import sys
import textwrap
from typing import Any

import pytest
from twisted.internet.defer import ensureDeferred

from tests.kits.examples import PROGRAMS, example
from tests.kits.shell_blocks import PAGES, edited, normalize
from tests.kits.simulated_nodes.real_files import LibraryTestCase
from zlayer_consensus.errors import CommandTooNew
from zlayer_consensus.testing import Cluster

FIRST, SECOND, THIRD = map(example, ("stock", "stock_v2", "stock_v3"))


def blocks(language: str) -> list[str]:
    text = "\n".join(PAGES[page].read_text(encoding="utf-8") for page in ("releases", "migrations"))
    found = re.findall(rf"(?m)^\.\. code-block:: {language}\n((?:\n|   .*\n)+)", text)
    return [textwrap.dedent(each).strip("\n") + "\n" for each in found]


def functions_for(module: Any) -> dict[str, Any]:
    """Return the functions of the pages' fragments, as if these were a part of a module."""
    names = dict(vars(module))
    for block in blocks("python"):
        if not block.startswith('"""'):
            exec(block, names)
    return names


class MachineChangesPageTests(LibraryTestCase):
    @pytest.mark.slow
    def test_stock_goes_through_a_new_field_and_a_new_layout(self) -> None:
        cluster: Cluster = self.enterContext(Cluster(FIRST.application))
        cluster.propose(FIRST.Add("apple", 5))

        cluster.restart(1, SECOND.application)
        cluster.wait(cluster.node(1).wait.ready())
        self.assertRaises(CommandTooNew, cluster.at(1).propose, SECOND.Add("apple", -1, keep=2))
        selling = ensureDeferred(functions_for(SECOND)["sell_apple"](cluster.node(1)))
        for node_id in (2, 3):
            self.assertNoResult(selling)
            cluster.restart(node_id, SECOND.application)
        self.assertEqual(cluster.wait(selling), 4)

        apples_sold = functions_for(THIRD)["apples_sold"]
        cluster.restart(1, THIRD.application)
        self.assertEqual(cluster.at(1).propose(THIRD.Add("apple", -1)), 3)
        self.assertEqual((cluster.at(1).query(THIRD.Count("apple")), cluster.at(1).read_state(apples_sold)), (3, 0))
        for node_id in (2, 3):
            cluster.restart(node_id, THIRD.application)
        cluster.advance(5)
        self.assertEqual(cluster.propose(THIRD.Add("apple", -1)), 2)
        self.assertEqual((cluster.query(THIRD.Count("apple")), cluster.read_state(apples_sold)), (2, 1))

        [diff] = blocks("diff")
        names = {"__name__": THIRD.__name__}
        source = edited(PROGRAMS["stock_v3.py"].read_text().replace("import stock_v2\n", ""), diff)
        exec(compile(source, "stock.py", "exec", dont_inherit=True), names)
        without_copy: Any = names["application"]
        for node_id in (1, 2, 3):
            cluster.crash(node_id)  # so only the snapshot that has followed the rise exists
        for node_id in (1, 2, 3):
            cluster.restart(node_id, without_copy)
        self.assertEqual(cluster.read_state(lambda stock: stock.items["apple"].sold), 1)

    @pytest.mark.slow
    def test_test_of_the_upgrade_passes(self) -> None:
        functions_for(THIRD)["test_upgrade"]()

    def test_client_can_call_a_member_of_either_release(self) -> None:
        cluster: Cluster = self.enterContext(Cluster(SECOND.application))
        client: Any = cluster.client(THIRD.application)
        for node_id in (1, 2, 3):
            self.assertEqual(client.propose(THIRD.Add("apple", 1)), node_id)
            cluster.restart(node_id, THIRD.application)

    @pytest.mark.slow
    def test_check_prints_what_the_page_shows(self) -> None:
        self.start(SECOND.application)
        self.cluster.result(self.node.propose(SECOND.Add("apple", 3)))
        backup = self.backup()
        self.patch(sys, "path", [str(PROGRAMS["stock_v3.py"].parent), *sys.path])  # for the second process
        printed = self.run_program("check", "stock_v3:application", backup).stdout
        [shown] = blocks("text")
        self.assertEqual(normalize(printed.replace(str(backup), backup.name)), normalize(shown.partition("\n")[2]))
