"""Good and bad releases of a class are deployed to real processes, while one caller sends commands."""

from __future__ import annotations

import re
import signal
import subprocess
import sys
import time
from collections.abc import Awaitable, Callable
from itertools import count
from pathlib import Path
from typing import Any

import pytest
from twisted.internet.defer import Deferred, gatherResults
from twisted.internet.threads import deferToThread

from tests.contrib.kits.applications import banks
from tests.kits.real_nodes.processes import WAIT_TIMEOUT, ProcessesTestCase
from tests.kits.system import child_environment
from zlayer_consensus.client import ApplicationClient
from zlayer_consensus.errors import ConsensusError, ExitCode

_LONG = 600
"""The probation of a bad release, which it cannot outlast however slow the machine is."""


@pytest.mark.slow
class DeployTests(ProcessesTestCase):
    timeout = 600

    async def start(self) -> None:
        from twisted.internet import reactor

        cluster = self.cluster = self.new_cluster(
            {"probation": 1}, application="tests.contrib.kits.applications.banks:First"
        )
        cluster.start(3)
        await cluster.wait_ready(timeout=WAIT_TIMEOUT)
        self.addresses = [node.client_address for node in cluster.nodes.values()]
        self.client: Any = ApplicationClient(reactor, banks.BugInNewMethod, self.addresses, timeout=WAIT_TIMEOUT)
        self.addCleanup(self.client.close)
        self.acknowledged: set[int] = set()
        self.errors: list[ConsensusError] = []
        self.is_calling = True
        calling = Deferred.fromCoroutine(self.call())
        self.addCleanup(lambda: calling)
        self.addCleanup(setattr, self, "is_calling", False)

    async def call(self) -> None:
        for receipt in count():
            if not self.is_calling:
                return
            try:
                await self.client.propose(banks.First.deposit(receipt))
                self.acknowledged.add(receipt)
            except ConsensusError as error:
                self.errors.append(error)
            await self.cluster.sleep(0.03)

    async def wait_until(self, condition: Callable[[], Awaitable[object]]) -> None:
        deadline = time.monotonic() + WAIT_TIMEOUT
        while not await condition():
            self.assertLess(time.monotonic(), deadline)
            await self.cluster.sleep(0.05)

    async def install(self, node_id: int, release: type, probation: int = 1) -> None:
        node = self.cluster.nodes[node_id]
        assert node.process is not None
        self.cluster.kill(node_id, signal.SIGTERM)
        await deferToThread(node.process.wait, WAIT_TIMEOUT)
        config = Path(node.directory, "node.toml")
        text = re.sub(r"banks:\w+", f"banks:{release.__name__}", config.read_text())
        config.write_text(re.sub(r"probation = \d+", f"probation = {probation}", text))
        self.cluster.restart(node_id)

    async def gate(self, expected: int = ExitCode.OK) -> str:
        """Run ``status --wait``, and meanwhile restart processes that die; return its output."""
        command = [sys.executable, "-m", "zlayer_consensus.cli", "status", "--wait", "--timeout", str(WAIT_TIMEOUT)]
        command += ["--endpoints", ",".join(self.addresses)]
        running = deferToThread(subprocess.run, command, env=child_environment(), capture_output=True, text=True)
        while not running.called:
            for node_id, node in self.cluster.nodes.items():
                if not node.running:
                    self.cluster.restart(node_id)
            await self.cluster.sleep(0.05)
        done = await running
        self.assertEqual(done.returncode, expected, done.stdout + done.stderr)
        return str(done.stdout)

    async def deploy(self, release: type, *ids: int) -> None:
        for node_id in ids:
            await self.install(node_id, release)
            await self.gate()

    async def assert_works(self, most_errors: int) -> None:
        """Check that commands succeed again, that few have failed since the last check, and that none is lost."""
        before = len(self.acknowledged)

        async def has_written() -> bool:
            return len(self.acknowledged) > before + 10

        await self.wait_until(has_written)
        self.assertLessEqual(len(self.errors), most_errors, self.errors)
        self.errors.clear()
        acknowledged = self.acknowledged.copy()
        self.assertEqual(acknowledged - await self.client.query(banks.First.all()), set())

    async def has_problem(self, kind: str, *ids: int) -> bool:
        statuses = [await self.cluster.status(node_id) for node_id in ids]
        return any(problem["kind"] == kind for status in statuses for problem in status["problems"])

    async def test_status_wait_lets_good_releases_through_and_stops_bad_ones_at_their_first_member(self) -> None:
        await self.start()
        await self.deploy(banks.Good, 1, 2, 3)
        await self.assert_works(0)

        await self.install(1, banks.BugInBody, _LONG)
        self.assertRegex(await self.gate(ExitCode.APPLICATION_FAILED), "(?s)deposit has failed in.*the text of the bug")
        await self.assert_works(10)

        await self.install(1, banks.BugInNewMethod, _LONG)
        await self.cluster.wait_ready([1], timeout=WAIT_TIMEOUT)
        for _ in range(5):
            await self.assertFailure(self.client.propose(banks.BugInNewMethod.audit()), ConsensusError)
        self.assertIn("audit has failed in 5 of 5 calls", await self.gate(ExitCode.APPLICATION_FAILED))
        await self.assert_works(0)

        await self.install(1, banks.Fatal, _LONG)
        self.assertIn("was handed the lead 3 times", await self.gate(ExitCode.APPLICATION_FAILED))
        await self.assert_works(10)

        await self.deploy(banks.Migrated, 1)
        self.cluster.kill(1, signal.SIGSTOP)
        await self.wait_until(lambda: self.has_problem("migration_awaited", 2, 3))
        self.cluster.kill(1, signal.SIGCONT)
        await self.deploy(banks.Migrated, 2, 3)
        await self.assert_works(0)

        await self.deploy(banks.Good, 1, 2, 3)
        await self.assert_works(0)

    async def test_readiness_stops_a_bad_release_at_its_second_member_and_lets_its_undo_through(self) -> None:
        await self.start()
        await self.install(3, banks.BugInBody, _LONG)

        async def is_ready(node_id: int) -> bool:
            return (await self.cluster.request(node_id, "GET", "/ready"))[0] == 200

        async def is_ready_or_has_failed() -> bool:
            return await is_ready(3) or await self.has_problem("release_failed", 3)

        # A probe may miss the moment in which the first member is ready. The worse case is that it does not.
        await self.cluster.wait_live([3], timeout=WAIT_TIMEOUT)
        await self.wait_until(is_ready_or_has_failed)
        await self.install(2, banks.BugInBody, _LONG)
        await self.cluster.wait_live([2], timeout=WAIT_TIMEOUT)
        await self.wait_until(lambda: self.has_problem("release_failed", 2))
        await self.assert_works(10)
        self.assertEqual([await is_ready(node_id) for node_id in (1, 2, 3)], [True, False, False])

        for node_id in (3, 2):
            await self.install(node_id, banks.First)
            await self.cluster.wait_ready([node_id], timeout=WAIT_TIMEOUT)
        await self.assert_works(0)

    async def test_after_a_migration_old_members_give_current_results_and_the_advice_is_to_go_forward(self) -> None:
        from twisted.internet import reactor

        await self.start()
        await self.install(1, banks.Moved, _LONG)
        await self.cluster.wait_ready([1], timeout=WAIT_TIMEOUT)
        old: Any = ApplicationClient(reactor, banks.First, self.addresses[2:], discover=False, timeout=60)
        self.addCleanup(old.close)
        await old.propose(banks.First.deposit(-1))
        results = await gatherResults([old.query(banks.First.all()) for _ in range(200)])
        self.assertTrue(all(-1 in each for each in results))
        self.assertNotIn(-1, await old.query(banks.First.all(), stale=True))

        for _ in range(5):
            await self.assertFailure(self.client.propose(banks.BugInNewMethod.audit()), ConsensusError)
        await self.wait_until(lambda: self.has_problem("release_failed", 1))
        for node_id in (2, 3):
            await self.install(node_id, banks.Moved)
            await self.cluster.wait_ready(timeout=WAIT_TIMEOUT)
        self.assertRegex(await self.gate(ExitCode.APPLICATION_FAILED), r"(?s)go\s+forward.*copy")
        self.assertEqual((await self.cluster.status(3))["release"]["migrated"], ["copy"])
        await self.assert_works(0)
