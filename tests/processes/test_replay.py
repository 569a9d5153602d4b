"""The manual's recipes that use a replay, with the code of their pages, on three real nodes."""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
import time
from pathlib import Path
from tempfile import TemporaryDirectory
from textwrap import dedent

import pytest
from twisted.internet.threads import deferToThread

from tests import DOCS
from tests.kits.examples import PROGRAMS
from tests.kits.real_nodes.local_cluster import LocalCluster
from tests.kits.real_nodes.processes import WAIT_TIMEOUT, ProcessesTestCase
from tests.kits.system import child_environment
from zlayer_consensus.errors import ExitCode

MOVING_DATA = (DOCS / "tasks/migrations.rst").read_text().split(".. _new-layout:")[1]
RECIPES = (DOCS / "repair/troubleshooting.rst").read_text() + MOVING_DATA
SKIP, CHECK, FILL = map(dedent, re.findall(r"code-block:: python\n\n((?:   .*\n|\n)+)", RECIPES))
STOCK = PROGRAMS["stock.py"].read_text()
APPLY = "def apply(stock, command):\n"
BUG = '    {"apple": 5}[command.item]\n'
WAREHOUSE = """
from dataclasses import dataclass
import zlayer_consensus as zc

@dataclass(frozen=True)
class Put:
    shelf: str
    item: str
    count: int

def apply(shelves, command):
    shelves.setdefault(command.shelf, {})[command.item] = command.count

application = zc.Application(
    lambda: zc.FunctionStateMachine({}, apply, state_type=dict[str, dict[str, int]]),
    name="stock",
    version=2,
    types=zc.declare_raft_types(Put, None, client_commands=Put),
)
"""


@pytest.mark.slow
class RecipeTests(ProcessesTestCase):
    cluster_type = LocalCluster  # each start has to import the application anew

    def setUp(self) -> None:
        super().setUp()
        self.home = Path(self.enterContext(TemporaryDirectory()))
        self.environment = child_environment() | {"PYTHONDONTWRITEBYTECODE": "1"}
        self.environment["PYTHONPATH"] += f"{os.pathsep}{self.home}"

    async def start(self, module: str, code: str) -> LocalCluster:
        (self.home / f"{module}.py").write_text(code)
        cluster = self.new_cluster(application=f"{module}:application", environment=self.environment)
        cluster.start(3)
        await cluster.wait_ready(timeout=WAIT_TIMEOUT)
        return cluster

    async def python(self, *arguments: object, exit_code: int = 0) -> str:
        command = [sys.executable, *map(str, arguments)]
        ended: subprocess.CompletedProcess[str] = await deferToThread(
            lambda: subprocess.run(
                command, cwd=self.home, env=self.environment, capture_output=True, text=True, timeout=120, check=False
            )
        )
        self.assertEqual(ended.returncode, exit_code, ended.stdout + ended.stderr)
        return ended.stdout

    async def zconsensus(self, cluster: LocalCluster, *arguments: object, exit_code: int = 0) -> str:
        endpoints = ",".join(each.client_address for each in cluster.nodes.values())
        return await self.python(
            "-m", "zlayer_consensus.cli", *arguments, "--endpoints", endpoints, exit_code=exit_code
        )

    async def add(self, cluster: LocalCluster, item: str, count: int) -> str:
        return await self.zconsensus(cluster, "propose", "Add", json.dumps({"item": item, "count": count}))

    async def replay(self, source: object, module: str, *options: str, exit_code: int = 0) -> str:
        arguments = ("log", "replay", source, "--application", f"{module}:application", *options)
        return await self.python("-m", "zlayer_consensus.cli", *arguments, exit_code=exit_code)

    async def restart(self, cluster: LocalCluster, code: str) -> None:
        await deferToThread(cluster.stop)
        (self.home / "stock.py").write_text(code)
        for node_id in cluster.nodes:
            cluster.restart(node_id)
        await cluster.wait_ready(timeout=WAIT_TIMEOUT)

    async def test_skipped_entry_lets_the_cluster_go_on_and_the_lines_can_be_removed_after_a_snapshot(self) -> None:
        buggy = STOCK.replace(APPLY, APPLY + BUG)
        cluster = await self.start("stock", buggy)
        await self.add(cluster, "apple", 3)
        pear = ("propose", "Add", '{"item": "pear", "count": 1}', "--timeout", 10)  # enough for an election
        await self.zconsensus(cluster, *pear, exit_code=14)
        deadline = time.monotonic() + WAIT_TIMEOUT
        while not (stopped := [each for each in cluster.nodes.values() if not each.running]):
            self.assertLess(time.monotonic(), deadline)
            await cluster.sleep(0.1)
        data = f"{stopped[0].directory}/data"
        index = (await self.replay(data, "stock", exit_code=9)).splitlines()[-1].split()[0]

        skipping = buggy.replace(APPLY, CHECK + SKIP.replace("== 9", f"== {index}"))
        await self.restart(cluster, f"{skipping}\napplication = application.replace(check_command=check_command)\n")
        self.assertRegex(await self.replay(data, "stock", "--from", index), f"^{index} .*'pear'.* -> refused, skipped")
        await self.zconsensus(cluster, *pear, exit_code=ExitCode.REFUSED)  # the caller's retry
        self.assertEqual(await self.add(cluster, "apple", 4), "7\n")

        await self.zconsensus(cluster, "snapshot")
        await self.restart(cluster, buggy)
        self.assertEqual(await self.add(cluster, "apple", 1), "8\n")

    async def test_new_cluster_with_other_types_is_filled_from_a_backup(self) -> None:
        old = await self.start("stock", STOCK)
        await self.add(old, "apple", 3)
        await self.add(old, "pear", 4)
        await self.zconsensus(old, "backup", "old.backup")
        new = await self.start("warehouse", WAREHOUSE)
        await self.python("-m", "zlayer_consensus.cli", "check", "warehouse:application", "old.backup", exit_code=15)
        await self.python("-c", f"import stock, warehouse\n{FILL}\ncopy_stock([{new.nodes[1].client_address!r}])")
        await self.zconsensus(new, "backup", "new.backup")
        state = await self.replay("new.backup", "warehouse", "--state")
        self.assertEqual(state, "state['main']['apple'] = 3\nstate['main']['pear'] = 4\n")
