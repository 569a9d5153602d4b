"""Real processes migrate the state of a state machine, while clients keep calling them."""

from __future__ import annotations

import re
import signal
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from twisted.internet.defer import Deferred, gatherResults
from twisted.internet.threads import deferToThread

from tests.kits.applications import stocks
from tests.kits.applications.stocks import SECOND, THIRD
from tests.kits.real_nodes.processes import WAIT_TIMEOUT, ProcessesTestCase
from tests.kits.system import child_environment
from zlayer_consensus.client import ApplicationClient
from zlayer_consensus.errors import ExitCode

ITEMS = ("apple", "pear")
OK = ExitCode.OK
FAILED = ExitCode.APPLICATION_FAILED


@pytest.mark.slow
class MigrationTests(ProcessesTestCase):
    timeout = 600  # there are nine restarts

    async def start_cluster(self, count: int) -> None:
        self.cluster = self.new_cluster(application=f"{stocks.__name__}:second")
        self.cluster.start(count)
        await self.cluster.wait_ready(timeout=WAIT_TIMEOUT)
        self.addresses = [node.client_address for node in self.cluster.nodes.values()]
        self.added = Counter[str]()
        self.is_loaded = True

    def client(self, module: Any) -> ApplicationClient[Any, Any]:
        from twisted.internet import reactor

        client: ApplicationClient[Any, Any]
        client = ApplicationClient(reactor, module.application, self.addresses, timeout=WAIT_TIMEOUT)
        self.addCleanup(client.close)
        return client

    async def keep_calling(self, module: Any, item: str) -> None:
        """Add to an item with the classes of a version. Every call must succeed, and give the exact count."""
        client = self.client(module)
        while self.is_loaded:
            self.assertEqual(await client.propose(module.Add(item, 1)), self.added[item] + 1)
            self.added[item] += 1
            self.assertEqual(await client.query(module.Count(item)), self.added[item])
            await self.cluster.sleep(0.01)

    async def wait_until(self, condition: Callable[[], bool]) -> None:
        deadline = time.monotonic() + WAIT_TIMEOUT
        while not condition():
            self.assertLess(time.monotonic(), deadline)
            await self.cluster.sleep(0.05)

    async def wait_for_calls(self, callers: Deferred[Any]) -> None:
        """Wait until both callers have made further calls, or one has failed."""
        before = self.added.copy()
        await self.wait_until(lambda: callers.called or all(self.added[each] > before[each] + 2 for each in ITEMS))
        self.assertNoResult(callers)

    async def restart(self, node_id: int, release: str, number: signal.Signals = signal.SIGTERM) -> None:
        node = self.cluster.nodes[node_id]
        self.cluster.kill(node_id, number)
        await self.wait_until(lambda: not node.running)
        config = Path(node.directory, "node.toml")
        config.write_text(re.sub(r"stocks:\w+", f"stocks:{release}", config.read_text()))
        self.cluster.restart(node_id)

    async def deploy(self, release: str, *exit_codes: int) -> None:
        """Restart one member after the other, and check the exit code of ``zconsensus status --wait`` after each."""
        endpoints = ",".join(self.addresses)
        command = [sys.executable, "-m", "zlayer_consensus.cli", "status", "--wait", "--endpoints", endpoints]
        for node_id, exit_code in zip(self.cluster.nodes, exit_codes, strict=True):
            await self.restart(node_id, release)
            await self.cluster.wait_ready(timeout=WAIT_TIMEOUT)
            done = await deferToThread(
                subprocess.run, command, env=child_environment(), capture_output=True, timeout=WAIT_TIMEOUT, check=False
            )
            self.assertEqual(done.returncode, exit_code, done.stdout + done.stderr)

    async def versions(self) -> set[int]:
        return {(await self.cluster.status(node_id))["applied_version"] for node_id in self.cluster.nodes}

    async def test_no_call_fails_during_a_bad_migration_its_rollback_and_a_good_one(self) -> None:
        await self.start_cluster(3)
        calling = [self.keep_calling(SECOND, "apple"), self.keep_calling(THIRD, "pear")]
        callers = gatherResults(map(Deferred.fromCoroutine, calling), consumeErrors=True)
        self.addCleanup(setattr, self, "is_loaded", False)
        await self.wait_for_calls(callers)

        await self.deploy("bad", FAILED, FAILED, FAILED)
        await self.wait_for_calls(callers)
        self.assertEqual(await self.versions(), {2})
        for node in self.cluster.nodes.values():
            self.assertRegex(Path(node.log_path).read_text(), r"(?s)in migrate_only_apples.*KeyError: 'pear'")

        await self.deploy("second", FAILED, FAILED, OK)
        await self.wait_for_calls(callers)

        await self.deploy("third", OK, OK, OK)
        self.assertEqual(await self.versions(), {3})
        await self.wait_for_calls(callers)
        self.is_loaded = False
        await callers

    async def test_health_responds_during_the_rehearsal(self) -> None:
        await self.start_cluster(1)
        client = self.client(SECOND)
        await gatherResults([client.propose(SECOND.Add("apple", 1)) for _ in range(500)])
        node = self.cluster.nodes[1]
        log = Path(node.log_path)
        slow = Path(node.directory, "slow")
        slow.touch()

        await self.restart(1, "slow", signal.SIGKILL)  # without a snapshot, so that the rehearsal applies the commands
        await self.wait_until(lambda: "rehearses its migration" in log.read_text())
        code, _, _ = await self.cluster.request(1, "GET", "/health", timeout=WAIT_TIMEOUT)
        self.assertEqual(code, 200)
        self.assertNotIn("was rehearsed", log.read_text())

        slow.unlink()
        await self.wait_until(lambda: "was rehearsed" in log.read_text())
        self.assertEqual(await client.query(SECOND.Count("apple")), 500)
