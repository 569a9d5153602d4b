"""Deploying a release with an incompatible ``apply`` to real processes must never give Ann's seat to Bob."""

from __future__ import annotations

import re
import signal
import subprocess
import sys
import time
from collections.abc import Awaitable, Callable
from pathlib import Path

import pytest
from click.testing import CliRunner
from twisted.internet.threads import deferToThread

from tests.kits.real_nodes.processes import WAIT_TIMEOUT, ProcessesTestCase
from tests.kits.system import child_environment
from zlayer_consensus.cli import program
from zlayer_consensus.client import ClusterClient
from zlayer_consensus.errors import ExitCode


@pytest.mark.slow
class DeployTests(ProcessesTestCase):
    async def start_cluster(self, count: int) -> None:
        """Start the first release, refuse Bob the seat, and wait until every log has the digest of that state."""
        cluster = self.cluster = self.new_cluster(
            {"digest_interval": 0.2}, application="tests.kits.applications.seats:first"
        )
        cluster.start(count)
        await cluster.wait_ready(timeout=WAIT_TIMEOUT)
        self.assertEqual([await self.request("POST", f"A1/{person}") for person in ("Ann", "Bob")], ["Ann", "Ann"])
        applied = (await cluster.status(1))["last_applied"]

        async def is_recorded() -> bool:
            statuses = [await cluster.status(node_id) for node_id in cluster.nodes]
            return all(
                applied <= each["digest"]["index"] < min(each["durable"], each["last_applied"]) for each in statuses
            )

        await self.wait_until(is_recorded)

    async def wait_until(self, condition: Callable[[], Awaitable[bool]]) -> None:
        deadline = time.monotonic() + WAIT_TIMEOUT
        while not await condition():
            self.assertLess(time.monotonic(), deadline)
            await self.cluster.sleep(0.05)

    async def request(self, method: str, path: str, node_id: int = 1) -> str:
        code, _, body = await self.cluster.request(node_id, method, f"/app/{path}")
        self.assertEqual(code, 200, body)
        return body.decode()

    async def exit_code(self, node_id: int) -> int:
        process = self.cluster.nodes[node_id].process
        assert process is not None

        async def has_ended() -> bool:
            return process.poll() is not None

        await self.wait_until(has_ended)
        return process.wait()

    async def stop_nodes(self, number: signal.Signals, *ids: int) -> None:
        for node_id in ids:
            self.cluster.kill(node_id, number)
        for node_id in ids:
            self.assertEqual(await self.exit_code(node_id) == -signal.SIGKILL, number == signal.SIGKILL)

    def start(self, release: str, *ids: int) -> None:
        for node_id in ids:
            config = Path(self.cluster.nodes[node_id].directory, "node.toml")
            config.write_text(re.sub(r"seats:\w+", f"seats:{release}", config.read_text()))
            self.cluster.restart(node_id)

    async def status_after_waiting(self) -> int:
        """Return the exit code of ``zconsensus status --wait``."""
        endpoints = ",".join(node.client_address for node in self.cluster.nodes.values())
        command = [sys.executable, "-m", "zlayer_consensus.cli", "status", "--wait", "--endpoints", endpoints]
        done = await deferToThread(subprocess.run, command, env=child_environment(), timeout=WAIT_TIMEOUT, check=False)
        return int(done.returncode)

    async def assert_ann_has_the_seat(self) -> None:
        await self.cluster.wait_ready(timeout=WAIT_TIMEOUT)
        for node_id in self.cluster.nodes:
            self.assertEqual(await self.request("GET", "A1", node_id), "Ann")

    async def assert_refused(self, release: str, *ids: int) -> None:
        self.start(release, *ids)
        for node_id in ids:
            self.assertEqual(await self.exit_code(node_id), ExitCode.APPLICATION_FAILED)
            last_line = Path(self.cluster.nodes[node_id].log_path).read_text().splitlines()[-1]
            self.assertRegex(last_line, "computes another state from the log.*start the previous release")

    async def test_rolling_deploy_keeps_state_and_replicates_it_to_a_new_member(self) -> None:
        await self.start_cluster(3)
        for node_id in (1, 2, 3):
            await self.stop_nodes(signal.SIGTERM, node_id)
            self.start("careless_2", node_id)
            self.assertEqual(await self.status_after_waiting(), 0)
        new = self.cluster.add_node()
        await self.cluster.wait_live([4], timeout=WAIT_TIMEOUT)
        await self.stop_nodes(signal.SIGKILL, 4)
        self.start("careless_2", 4)
        await self.cluster.wait_live([4], timeout=WAIT_TIMEOUT)
        await self.cluster.connect(ClusterClient).add_member(
            4, new.peer_address, new.client_address, role="learner", wait=False
        )
        await self.assert_ann_has_the_seat()

    async def test_incompatible_release_is_refused_after_sigkill_but_starts_after_sigterm(self) -> None:
        """
        After SIGKILL, the new release replays the log and computes a different state, so it must stop. After SIGTERM,
        it starts from the snapshot taken at shutdown and does not replay the old commands.
        """
        await self.start_cluster(3)
        await self.stop_nodes(signal.SIGKILL, 1, 2, 3)
        await self.assert_refused("careless", 1, 2, 3)
        await self.assert_refused("careless_2", 1, 2, 3)
        self.start("first", 1, 2, 3)
        await self.assert_ann_has_the_seat()
        await self.stop_nodes(signal.SIGTERM, 1, 2, 3)
        self.start("careless", 1, 2, 3)
        await self.assert_ann_has_the_seat()

    async def test_incompatible_release_on_one_member_is_detected_and_can_be_rolled_back(self) -> None:
        await self.start_cluster(3)
        await self.stop_nodes(signal.SIGKILL, 3)
        await self.assert_refused("careless", 3)
        self.start("first", 3)
        await self.assert_ann_has_the_seat()

        # No digest is recorded while a voter is down, so only the comparison can reveal this command.
        await self.stop_nodes(signal.SIGTERM, 3)
        self.assertEqual(await self.request("POST", "A1/Cy"), "Ann")
        self.start("careless", 3)
        self.assertEqual(await self.status_after_waiting(), ExitCode.BROKEN_INVARIANT)
        await self.stop_nodes(signal.SIGKILL, 3)
        self.start("first", 3)
        self.assertEqual(await self.status_after_waiting(), 0)
        await self.assert_ann_has_the_seat()

    async def test_incompatible_release_is_refused_on_single_node_and_on_restored_backup(self) -> None:
        await self.start_cluster(1)
        await self.stop_nodes(signal.SIGKILL, 1)
        await self.assert_refused("careless_2", 1)

        node = self.cluster.nodes[1]
        data, backup, out = (Path(node.directory, name) for name in ("data", "backup", "restored"))
        member = f"--member=1={node.peer_address},{node.client_address}"
        for command in (("backup", "--directory", data, backup), ("restore", backup, "--out", out, member, "--yes")):
            found = CliRunner().invoke(program, list(map(str, command)))
            self.assertEqual(found.exit_code, 0, found.output)
        data.rename(data.with_name("old"))
        next(path for path in out.iterdir() if path.is_dir()).rename(data)
        await self.assert_refused("careless", 1)

        self.start("first", 1)
        await self.assert_ann_has_the_seat()
        await self.stop_nodes(signal.SIGTERM, 1)
        self.start("careless_2", 1)
        await self.assert_ann_has_the_seat()
