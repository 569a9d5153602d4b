"""Upgrades a state machine from the former minor version, and rolls it back, under load from both versions.

``python -m tests.acceptance.upgrade FORMER_CHECKOUT``
"""

from __future__ import annotations

import argparse
import atexit
import json
import os
import re
import secrets
import shutil
import subprocess
import sys
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from functools import cache
from pathlib import Path
from typing import Any

from tests import ROOT
from tests.kits.applications import sqlite_accounts
from tests.kits.real_nodes.local_cluster import LocalCluster
from tests.kits.system import ClusterFailed
from zlayer_consensus.errors import ExitCode

from . import _ledger
from ._harness import WAIT_TIMEOUT, Harness, run_scenario
from ._monitor import Violation
from ._rival_workers import RivalWorkers

CURRENT = ROOT
# A member that restarts has often missed enough to need a snapshot.
RAFT = {"snapshot_logs_since_last": 20, "max_in_snapshot_log_to_keep": 5, "digest_interval": 0.5, "probation": 2}
REFUSAL = "start the version that the other members run"
RESUMES = "resumes from its checkpoint"


@cache
def version_and_level(checkout: Path) -> tuple[str, int]:
    """Return the version of a checkout, and its toolkit level. Not every version has a new level."""
    environment = {**os.environ, "PYTHONPATH": str(checkout)}
    # Not ``zconsensus --version``, which shows the version that is installed, and not that of the checkout.
    program = (
        "from zlayer_consensus._util.version import VERSION; from zlayer_consensus.raft import TOOLKIT_LEVEL;"
        "print(VERSION, TOOLKIT_LEVEL)"
    )
    output = subprocess.check_output([sys.executable, "-c", program], cwd=checkout, env=environment, text=True)
    version, level = output.split()
    return version, int(level)


def _levels_in(status: dict[str, Any]) -> tuple[int, int]:
    """Return the toolkit level and the application's version at which a member's cluster works."""
    return status["cluster_toolkit_level"], status["cluster_version"]


class MixedCluster(LocalCluster):
    """A cluster whose members can run different checkouts."""

    def choose(self, checkout: Path, hold: bool = False) -> dict[str, str]:
        """Set the code and ``hold_feature_levels`` of the members that start next, and return their environment."""
        settings = {"ZCONSENSUS_RAFT__HOLD_FEATURE_LEVELS": "true"} if hold else {}
        if checkout != CURRENT:
            settings[_ledger.FORMER] = "true"
        self._environment = {**os.environ, **settings, "PYTHONPATH": f"{checkout}{os.pathsep}{self.directory}"}
        return dict(self._environment)


class Upgrade:
    """The procedure of ``docs/operate/upgrade.rst``, for one of the kinds of a ledger."""

    ledger: Any = _ledger
    """The module with the ``KINDS`` of applications and their ``Ledger``. Nodes and clients run a copy of it."""

    def __init__(self, harness: Harness, kind: str, former: Path) -> None:
        assert isinstance(harness.cluster, MixedCluster)
        self.harness, self.cluster, self.kind, self.former = harness, harness.cluster, kind, former
        self.level, self.former_level = (version_and_level(each)[1] for each in (CURRENT, former))
        self.version = 2 if kind == "migration" else 1
        """The version of the application that the current checkout runs. The former one runs version 1."""
        self.module = Path(self.cluster.directory, "ledger.py")
        self.clients: dict[Path, subprocess.Popen[bytes]] = {}
        """By the file with their output."""
        self.workers: RivalWorkers | None = None

    async def run(self) -> None:
        shutil.copy(self.ledger.__file__, self.module)
        for path in (*Path(_ledger.__file__).parent.glob("_ledger_*.py"), sqlite_accounts.__file__):
            shutil.copy(path, self.module.parent)
        self.cluster.choose(self.former)
        await self.harness.start()
        self.start_client("former", self.former)
        self.start_client("current", CURRENT)
        if self.kind == "leases":
            self.workers = RivalWorkers(self.harness, {"former": self.former, "current": CURRENT}, self.spawn)
            await self.workers.start(self.addresses)

        await self.roll_forth_and_back()

        if self.workers:
            self.workers.stop()
        for client in self.clients.values():
            client.kill()
            client.wait()
        await self.check_contents()
        self.check_logs()

    def start_client(self, name: str, checkout: Path) -> None:
        path = Path(self.cluster.directory, f"{name}-client.txt")
        self.clients[path] = self.spawn(checkout, path, "ledger", self.kind, name, *self.addresses)

    def spawn(self, checkout: Path, path: Path, *command: str) -> subprocess.Popen[bytes]:
        """Run a module with the code of a checkout, and its output in a file."""
        environment = self.cluster.choose(checkout)
        with path.open("wb") as output:
            process = subprocess.Popen(
                [sys.executable, "-m", *command], env=environment, cwd=path.parent, stdout=output, stderr=output
            )
        atexit.register(process.kill)
        return process

    @property
    def addresses(self) -> list[str]:
        return [node.client_address for node in self.cluster.nodes.values()]

    async def upgrade_first_member(self) -> None:
        await self.replace(CURRENT, 1)

    async def let_former_member_lead(self) -> None:
        await self.check_state("mixed, with a former leader", leader=3)

    async def roll_forth_and_back(self) -> None:
        await self.upgrade_first_member()
        await self.replace(CURRENT, 2)
        await self.check_state("mixed, with a current leader", leader=1)
        await self.let_former_member_lead()
        await self.replace(self.former, 2, 1)
        await self.check_state("rolled back")
        await self.replace(CURRENT, 1, hold=True)
        await self.replace(CURRENT, 2, 3)
        await self.check_state("upgraded, with held levels", leader=2)
        await self.replace(self.former, 3, 2, 1)
        await self.check_state("rolled back")
        await self.replace(CURRENT, 1, 2, 3)
        await self.check_state("upgraded", has_risen=True)
        if self.level > self.former_level or self.version > 1:
            await self.check_refusal()
        else:
            await self.replace(self.former, 3)
            await self.check_state("one member rolled back after the upgrade")
        await self.replace(CURRENT, 3)
        await self.check_state("upgraded again", leader=3, has_risen=True)

    async def check_refusal(self) -> None:
        """Check that node 3 does not start with the former checkout."""
        await self.harness.stop([3])
        self.cluster.choose(self.former)
        self.harness.restart([3])
        code, line = await self.harness.wait_for_exit(3), self.cluster.nodes[3].last_log_line()
        if code != ExitCode.OUTDATED or REFUSAL not in line:
            raise Violation(f"the former version should refuse the cluster, but has ended with code {code}: {line}")
        self.harness.report(f"{self.kind}: the former version refuses: {line}")

    async def replace(self, checkout: Path, *nodes: int, hold: bool = False) -> None:
        """Restart members with a checkout, one at a time."""
        for node_id in nodes:
            if self.kind == "checkpoints":
                await self.replace_database(checkout, node_id, hold)
            else:
                await self.harness.stop({node_id} & set(self.harness.running))
                await self.start_member(checkout, node_id, hold)

    async def replace_database(self, checkout: Path, node_id: int, hold: bool) -> None:
        """Check that a member resumes from the checkpoint that its stop has taken, also with the other version.

        Node 1 is killed instead. It may have to rebuild, because a checkpoint can be ahead of the member's own log.
        """
        log = Path(self.cluster.nodes[node_id].log_path)
        before = log.read_text("utf-8").count(RESUMES)
        if node_id == 1:
            self.harness.kill([node_id])
            await self.start_member(checkout, node_id, hold)
        else:
            await self.harness.stop([node_id])
            await self.start_member(checkout, node_id, hold)
            await self.harness.until(lambda: log.read_text("utf-8").count(RESUMES) > before, f"{RESUMES} in {log}")

    async def start_member(self, checkout: Path, node_id: int, hold: bool) -> None:
        self.cluster.choose(checkout, hold)
        self.harness.restart([node_id])
        await self.wait_for_health(checkout)
        status = await self.harness.monitor.status(node_id)
        if (found := (status["version"], status["toolkit_level"])) != version_and_level(checkout):
            raise ClusterFailed(f"node {node_id} should run {checkout}, but has the version and level {found}")

    async def zconsensus(self, checkout: Path, *arguments: str) -> tuple[int, str]:
        """Run a command of a checkout, and return its exit code and its output."""
        path, endpoints = Path(self.cluster.directory, "command.txt"), ",".join(self.addresses)
        process = self.spawn(checkout, path, "zlayer_consensus.cli", *arguments, "--endpoints", endpoints)
        await self.harness.until(lambda: process.poll() is not None, " ".join(arguments))
        return process.returncode, path.read_text("utf-8")

    async def wait_for_health(self, checkout: Path) -> None:
        """Wait until ``status --wait`` succeeds. It also reports a member that stalls just when the wait has ended."""
        end = time.monotonic() + WAIT_TIMEOUT
        while True:
            code, output = await self.zconsensus(checkout, "status", "--wait")
            if code == ExitCode.OK:
                return
            if code != ExitCode.UNAVAILABLE or time.monotonic() > end:
                raise ClusterFailed(f"status --wait has exited with {code}: {output}")
            self.harness.report(f"{self.kind}: status --wait has exited with {code}: {output}")

    async def serve_clients_by(self, leader: int) -> None:
        """Wait until a member has led while both clients were served. A busy machine can take the lead from it."""
        end, output = time.monotonic() + WAIT_TIMEOUT, ""
        while time.monotonic() < end:
            if await self.harness.leader() != leader:
                code, output = await self.zconsensus(CURRENT, "transfer", str(leader))
                if code != ExitCode.OK:
                    continue
            await self.wait_for_clients()
            if await self.harness.leader() == leader:
                return
        raise Violation(f"node {leader} does not get the lead, or does not keep it: {output}")

    async def check_state(self, name: str, leader: int | None = None, has_risen: bool = False) -> None:
        """Check that both clients are served, by ``leader`` if one is given, and that members agree on their state."""
        if leader is None:
            await self.wait_for_clients()
        else:
            await self.serve_clients_by(leader)
        if self.workers:
            await self.workers.move_job()
        leading = await self.harness.leader()
        expected = (self.level, self.version) if has_risen else (self.former_level, 1)
        while has_risen and _levels_in(await self.harness.monitor.status(leading)) != expected:
            await self.harness.sleep(0.1)
        index = (await self.harness.monitor.status(leading))["commit_index"]
        for node_id in self.cluster.nodes:
            while (status := await self.harness.monitor.status(node_id))["digest"]["agreed"] <= index:
                if status["digest"]["alarms"]:
                    raise Violation(f"{name}: members differ: {status['digest']}")
                await self.harness.sleep(0.1)
            if _levels_in(status) != expected:
                raise Violation(f"{name}: node {node_id} works at the levels {_levels_in(status)}")
        self.harness.report(f"{self.kind}, {name}: the members agree after entry {index}")

    async def wait_for_clients(self) -> None:
        """Wait until each client has made ten more writes."""
        for path, client in self.clients.items():
            goal = path.read_bytes().count(b"\n") + 10
            while path.read_bytes().count(b"\n") < goal:
                if client.poll() is not None:
                    raise Violation(f"a call has failed; see {path}")
                await self.harness.sleep(0.05)

    async def check_contents(self) -> None:
        """Compare what the clients have seen with what each member has."""
        calls: list[list[Any]] = []
        for path, checkout in zip(self.clients, (self.former, CURRENT), strict=True):
            package, *lines = map(json.loads, path.read_text("utf-8").splitlines())
            if Path(package).parents[1] != checkout:
                raise ClusterFailed(f"the client of {path} has imported {package}")
            calls += lines
        contents = [self.items_at(address) for address in self.addresses]
        # A killed client may have left a write under way, which takes effect between two of these reads.
        while self.items_at(self.addresses[0]) != contents[0]:
            contents = [self.items_at(address) for address in self.addresses]
        check_history(calls, contents)
        self.harness.report(f"{self.kind}, writes: {dict(Counter(outcome for _, outcome, *_ in calls))}")

    def items_at(self, address: str) -> Counter[str]:
        ledger = self.ledger.Ledger(self.kind, [address], discover=False)
        with ledger.client:
            return Counter(ledger.items(limit=50_000)[1])

    def check_logs(self) -> None:
        self.harness.check_logs(besides=[3])
        for node in self.cluster.nodes.values():
            for line in Path(node.log_path).read_text("utf-8").splitlines():
                is_expected = node.node_id == 3 and REFUSAL in line
                if re.search("#(error|critical)]", line) and not is_expected:
                    raise Violation(f"{node.log_path}: {line}")


def check_history(calls: list[list[Any]], contents: list[Counter[str]]) -> None:
    """Check the lines that the clients have printed against each other, and against the items of each member."""
    final = contents[0]
    if any(each != final for each in contents):
        raise Violation(f"the members have different items: {[each.total() for each in contents]}")
    for item, outcome, written_at, size, _ in calls:
        if final[item] not in {"acknowledged": [1], "failed": [0], "unknown": [0, 1]}[outcome]:
            raise Violation(f"the write of {item} is {outcome}, but has taken effect {final[item]} times")
        acknowledged = sum(each[1] == "acknowledged" and each[2] <= written_at for each in calls)
        seen = max((each[3] for each in calls if each[4] < written_at), default=0)
        if not max(acknowledged, seen) <= size <= final.total():
            raise Violation(f"the read after {item} has {size} items; {acknowledged} were written, and {seen} read")


def main(module: str, procedure: type[Upgrade]) -> int:
    """Run the scenario for one kind, or for two at a time, each in a process of its own."""
    kinds = procedure.ledger.KINDS
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("former", type=Path, help="a checkout of the former minor version")
    parser.add_argument("--kind", choices=kinds, help="by default all")
    options = parser.parse_args()
    if options.kind is None:  # a reactor runs only once
        command = [sys.executable, "-m", module, *sys.argv[1:], "--kind"]
        with ThreadPoolExecutor(2) as pool:
            return int(any(list(pool.map(subprocess.call, ([*command, kind] for kind in kinds)))))

    # As in production, the clients have a token, and the members have certificates.
    os.environ["ZCONSENSUS_TOKEN"] = secrets.token_hex(32)
    former = options.former.resolve()
    return run_scenario(
        f"upgrade-{options.kind}",
        lambda harness: procedure(harness, options.kind, former).run(),
        raft=RAFT,
        deadline=900,
        application=kinds[options.kind],
        make_cluster=MixedCluster,
    )


if __name__ == "__main__":
    sys.exit(main(__spec__.name, Upgrade))
