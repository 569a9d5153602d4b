"""A release that computes another state reaches real processes, and is taken back as the manual says."""

from __future__ import annotations

import re
import signal
import subprocess
import sys
import time
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import pytest
from twisted.internet.defer import gatherResults
from twisted.internet.threads import deferToThread

import zlayer_consensus as zc
from tests.kits.applications.totals import GOOD, MAIN_STARTED, Add, HasReached, Total
from tests.kits.real_nodes.processes import WAIT_TIMEOUT, ProcessesTestCase
from tests.kits.system import child_environment
from zlayer_consensus.client import ApplicationClient
from zlayer_consensus.errors import ConsensusError, ExitCode, NotLeader


@pytest.mark.slow
class StandingAsideTests(ProcessesTestCase):
    application = "tests.kits.applications.totals:GOOD"

    async def deploy_bad_release(self, *ids: int, amount: int = 1, **settings: Any) -> None:
        """Start three members, and give some of them the bad release. Then add, with the first of them as leader."""
        self.cluster = self.new_cluster({"digest_interval": 0.2, **settings})
        self.cluster.start(3)
        await self.cluster.wait_ready(timeout=WAIT_TIMEOUT)
        for node_id in ids:
            await self.restart(node_id, "BAD")
            await self.cluster.wait_ready(timeout=WAIT_TIMEOUT)

        self.client = self.client_of(1, 2, 3)
        await self.client.transfer_leadership(ids[0])
        await self.client.propose(Add(amount))

    def client_of(self, *ids: int) -> ApplicationClient[Any, Any]:
        addresses = [self.cluster.nodes[node_id].client_address for node_id in ids]
        return self.cluster.connect(
            lambda reactor, _, **options: ApplicationClient(reactor, GOOD, addresses, **options)
        )

    def client_at(self, node_id: int) -> ApplicationClient[Any, Any]:
        """Return a client that asks no other member."""
        return self.client.at(self.cluster.nodes[node_id].client_address)

    def configure(self, node_id: int, pattern: str, replacement: str) -> None:
        path = Path(self.cluster.nodes[node_id].directory, "node.toml")
        path.write_text(re.sub(pattern, replacement, path.read_text()))

    async def stop(self, node_id: int, how: signal.Signals = signal.SIGTERM) -> None:
        async def has_ended() -> bool:
            return not self.cluster.nodes[node_id].running

        self.cluster.kill(node_id, how)
        await self.wait_until(has_ended)

    async def start(self, node_id: int, release: str) -> None:
        self.configure(node_id, r"totals:\w+", f"totals:{release}")
        self.cluster.restart(node_id)
        await self.cluster.wait_live([node_id], timeout=WAIT_TIMEOUT)

    async def restart(self, node_id: int, release: str) -> None:
        await self.stop(node_id)
        await self.start(node_id, release)

    async def wait_until(self, condition: Callable[[], Awaitable[bool]]) -> None:
        deadline = time.monotonic() + WAIT_TIMEOUT
        while not await condition():
            self.assertLess(time.monotonic(), deadline)
            await self.cluster.sleep(0.05)

    async def wait_for_problem(self, node_id: int, kind: str) -> None:
        async def has_problem() -> bool:
            return any(each["kind"] == kind for each in (await self.cluster.status(node_id))["problems"])

        await self.wait_until(has_problem)

    async def wait_for_alarm(self, aside: int) -> None:
        """Wait until a member stands aside, and the others have had the time to compare the digests, too."""
        await self.wait_for_problem(aside, "stands_aside")
        self.assertEqual((await self.command("status", "--wait")).returncode, ExitCode.BROKEN_INVARIANT)

    async def assert_refuses_queries(self, node_id: int, stale: bool) -> None:
        """No query gets a result. One whose timeout passes before the member has replied ends with another error."""

        async def is_refused() -> bool:
            error = await self.assertFailure(
                self.client_at(node_id).query(Total(), stale=stale, timeout=1), ConsensusError
            )
            return isinstance(error, NotLeader) and "stands aside, because its state differs" in str(error)

        await self.wait_until(is_refused)

    async def command(self, *arguments: str, at: int = 0) -> subprocess.CompletedProcess[str]:
        """Run ``zconsensus``, with the address of one member or of all."""
        nodes = [self.cluster.nodes[at]] if at else self.cluster.nodes.values()
        endpoints = ",".join(node.client_address for node in nodes)
        command = [sys.executable, "-m", "zlayer_consensus.cli", *arguments, "--endpoints", endpoints]

        def run() -> subprocess.CompletedProcess[str]:
            return subprocess.run(
                command, env=child_environment(), timeout=WAIT_TIMEOUT, capture_output=True, text=True, check=False
            )

        done: subprocess.CompletedProcess[str] = await deferToThread(run)
        return done

    async def succeed(self, *arguments: str, at: int = 0) -> None:
        done = await self.command(*arguments, at=at)
        self.assertEqual(done.returncode, 0, done.stdout + done.stderr)

    async def replace(self, node_id: int) -> None:
        """Replace a member, which the leader refuses until it has missed the member for an election timeout."""
        deadline = time.monotonic() + WAIT_TIMEOUT
        while "try again soon" in (done := await self.command("member", "replace", str(node_id), at=1)).stderr:
            self.assertLess(time.monotonic(), deadline)
        self.assertEqual(done.returncode, 0, done.stdout + done.stderr)

    async def total_in_backup(self, node_id: int, *options: str) -> int:
        path = Path(self.cluster.directory, f"{node_id}{''.join(options)}.backup")
        await self.succeed("backup", str(path), *options, at=node_id)
        total: int = (await deferToThread(zc.replay, GOOD, path)).total
        return total

    async def assert_all_have(self, total: int) -> None:
        await self.succeed("status", "--wait")
        for node_id in self.cluster.nodes:
            self.assertEqual(await self.client_at(node_id).query(Total()), total)

    async def test_member_with_a_bad_release_gives_its_state_to_nobody_and_a_revert_heals_it(self) -> None:
        await self.deploy_bad_release(3)
        await self.wait_for_alarm(aside=3)

        self.assertEqual((await self.cluster.request(3, "GET", "/ready"))[0], 503)
        for stale in (False, True):
            self.assertEqual(await self.client_of(3).query(Total(), stale=stale), 1)
            await self.assert_refuses_queries(3, stale)
        self.assertFalse(await anext(self.client_of(3).watch(HasReached(2))))
        self.assertEqual(await self.total_in_backup(3), 1)
        for command in ("status", "doctor"):
            report = " ".join((await self.command(command)).stdout.split())
            self.assertRegex(report, "node-3 .* stands aside.*zconsensus snapshot MEMBER")

        await self.restart(3, "GOOD")
        await self.assert_all_have(1)

    async def test_member_that_differs_is_restarted_again_and_again_and_never_gives_a_wrong_answer(self) -> None:
        await self.deploy_bad_release(3)
        await self.wait_for_alarm(aside=3)

        for total, how in enumerate([signal.SIGTERM, signal.SIGKILL] * 2, start=1):
            if total == 3:  # from now on no comparison has a verdict, so only the record keeps the member aside
                await self.stop(2)
            await self.stop(3, how)
            await self.start(3, "BAD")
            for stale in (True, False):
                await self.assert_refuses_queries(3, stale)
                self.assertEqual(await self.client_of(3).query(Total()), total)
            self.assertEqual((await self.cluster.request(3, "GET", "/ready"))[0], 503)
            self.assertEqual(await self.client_of(3).propose(Add(1)), total + 1)

        await self.start(2, "GOOD")
        await self.restart(3, "GOOD")
        await self.assert_all_have(5)

    async def test_backup_of_its_directory_needs_force(self) -> None:
        await self.deploy_bad_release(3)
        await self.wait_for_alarm(aside=3)
        for node_id in (3, 2):
            await self.stop(node_id)
        for node_id, options, code in ((3, (), 7), (3, ("--force",), 0), (2, (), 0)):
            directory = Path(self.cluster.nodes[node_id].directory)
            file = directory / "backup"
            done = await self.command("backup", "--directory", str(directory / "data"), str(file), *options)
            self.assertEqual((done.returncode, file.exists()), (code, code == 0), done.stderr)
            self.assertEqual("its state differs from that of a majority" in done.stderr, node_id == 3)

    async def test_live_query_of_a_client_moves_to_another_member(self) -> None:
        await self.deploy_bad_release(3, amount=0)
        await self.client.transfer_leadership(1)
        addresses = [self.cluster.nodes[node_id].client_address for node_id in (3, 2)]
        client = self.cluster.connect(
            lambda reactor, _, **options: ApplicationClient(reactor, GOOD, addresses, discover=False, **options)
        )
        waiting = client.wait_until(HasReached(3), timeout=WAIT_TIMEOUT)

        async def waits_at_3() -> bool:
            return bool((await self.cluster.status(3))["waiting_queries"] == 2)  # the other one is that of main

        await self.wait_until(waits_at_3)
        await self.client.propose(Add(1))
        await self.wait_for_problem(3, "stands_aside")
        await self.client.propose(Add(1))  # node 3 has a total of 4 now
        await self.wait_for_alarm(aside=3)
        self.assertNoResult(waiting)
        await self.client.propose(Add(1))
        self.assertTrue(await waiting)

    async def test_writes_go_on_while_one_member_stands_aside_and_one_is_down(self) -> None:
        await self.deploy_bad_release(3)
        await self.wait_for_alarm(aside=3)  # the cluster is idle after that, so all members have the whole log

        self.cluster.kill(await self.cluster.leader(timeout=WAIT_TIMEOUT))
        self.assertEqual(await self.client_of(3).propose(Add(1)), 2)
        self.assertEqual(await self.client_of(3).query(Total()), 2)

    async def test_two_members_with_a_bad_release_are_healed_by_a_revert_with_sigterm(self) -> None:
        await self.deploy_bad_release(3, 2, snapshot_logs_since_last=500)
        await self.wait_for_alarm(aside=1)
        await gatherResults([self.client.propose(Add(0)) for _ in range(600)])  # a periodic snapshot would be due

        await self.restart(3, "GOOD")
        await self.wait_for_alarm(aside=2)
        await self.restart(2, "GOOD")
        await self.assert_all_have(1)

        # The main of node 1 has gone on waiting.
        log = await self.cluster.wait_logged("node 1 agrees with a majority again", 1)
        self.assertEqual(log.count(MAIN_STARTED), 1)

    async def test_minority_that_was_right_restores_the_others_after_they_have_saved_the_wrong_state(self) -> None:
        await self.deploy_bad_release(3, 2)
        await self.wait_for_alarm(aside=1)
        for node_id in (2, 3):
            await self.client_at(node_id).snapshot()
        refused = await self.command("backup", "--stale", f"{self.cluster.directory}/refused.backup", at=1)
        self.assertEqual(refused.returncode, 14, refused.stderr)
        self.assertIn("stands aside", refused.stderr)

        await self.succeed("snapshot", "1", at=1)
        self.configure(1, "digest_interval = 0.2", "digest_interval = 0")
        await self.restart(1, "GOOD")
        await self.cluster.wait_ready([1], timeout=WAIT_TIMEOUT)
        self.assertEqual(await self.total_in_backup(1, "--stale"), 1)
        self.assertEqual(await self.client_at(1).query(Total()), 1)
        await self.client.transfer_leadership(1)
        await self.client_at(1).snapshot()

        for node_id in (3, 2):
            await self.stop(node_id)
            data = Path(self.cluster.nodes[node_id].directory, "data")
            data.rename(data.with_name("wrong"))
            await self.start(node_id, "GOOD")
            self.assertEqual((await self.cluster.status(1))["role"], "leader")
            await self.replace(node_id)
            await self.client.propose(Add(1))

        self.configure(1, "digest_interval = 0", "digest_interval = 0.2")
        await self.restart(1, "GOOD")
        await self.assert_all_have(3)
