"""``check_command`` sees every command before the leader appends it."""

from __future__ import annotations

import asyncio
from typing import Any

from twisted.trial.unittest import SynchronousTestCase

from tests.kits.applications.functions import function_application
from tests.kits.simulated_nodes.node_cluster import NodeTestCase, problems_of
from zlayer_consensus import ConsensusConfig
from zlayer_consensus.errors import CommandRefused, ConfigError, QuotaExceeded
from zlayer_consensus.testing import Cluster


class CommandCheckTests(NodeTestCase):
    def setUp(self) -> None:
        super().setUp()
        self.checked: list[Any] = []
        self.patch(self.cluster, "check_command", self.check)

    def check(self, _node_id: int, command: Any) -> None:
        self.checked.append(command)
        if command[1] == "large":
            raise QuotaExceeded(2, 1)
        if command[1] == "bug":
            raise KeyError("bug")
        if command[1] == "cancelled":
            raise asyncio.CancelledError

    def test_command_check_runs_once_for_write_that_waited_for_a_leader(self) -> None:
        """Each command is checked once, whether its node wins the election or forwards it to the winner."""
        cluster = self.cluster
        cluster.crash(self.leader.node_id)
        keys = ("large", "bug", "small")
        writes = [[node.propose(["add", key, 1]) for key in keys] for node in cluster.nodes.values()]
        for large, bug, small in writes:
            cluster.error(large, QuotaExceeded)
            self.assertEqual(cluster.error(bug, CommandRefused).reason, "check_failed")
            cluster.result(small)
        self.assertEqual(cluster.leader().machine.state, {"small": 2})
        self.assertEqual(len(self.checked), len(writes) * len(keys))
        self.flushLoggedErrors(KeyError)

    def test_new_leader_checks_a_command_without_retries_that_has_waited_at_it(self) -> None:
        cluster = self.cluster
        cluster.crash(self.leader.node_id)
        writes = [node.propose(["add", "large", 1], retry=False) for node in cluster.nodes.values()]
        for write in writes:
            cluster.error(write, QuotaExceeded)
        self.assertEqual(cluster.leader().machine.state, {})

    def test_retry_of_an_applied_command_gets_its_result_although_the_check_refuses_it_by_now(self) -> None:
        session = self.cluster.result(self.leader.register_session())
        self.cluster.result(self.leader.propose(["add", "n", 1], session=session, sequence=1))
        self.patch(self.cluster, "check_command", lambda node_id, _command: self.check(node_id, ["add", "large", 1]))
        for node in (self.leader, self.follower):
            self.assertEqual(self.cluster.result(node.propose(["add", "n", 1], session=session, sequence=1)), 1)
            self.cluster.error(node.propose(["add", "n", 1], session=session, sequence=2), QuotaExceeded)

    def test_faulty_check_refuses_the_command_at_leader_and_follower_and_is_logged(self) -> None:
        for node in (self.leader, self.follower):
            error = self.cluster.error(node.propose(["add", "bug", 1]), CommandRefused)
            self.assertEqual(error.message, "check_command has failed with KeyError: 'bug'")
        self.assertTrue(self.flushLoggedErrors(KeyError))

    def test_leader_counts_a_faulty_check_and_reports_it_but_not_a_refusal(self) -> None:
        self.cluster.error(self.leader.propose(["add", "large", 1]), QuotaExceeded)
        self.assertEqual(problems_of(self.leader, "calls_fail"), {})

        for node in (self.leader, self.follower):
            self.cluster.error(node.propose(["add", "bug", 1]), CommandRefused)
        self.flushLoggedErrors(KeyError)
        self.assertEqual(
            problems_of(self.leader, "calls_fail"), {"list": "has seen list fail 2 times, last with KeyError"}
        )
        self.assertEqual(self.leader.metrics().tracebacks, ("list",))
        self.assertEqual(self.follower.metrics().methods, {})

    def test_cancelled_error_of_asyncio_refuses_only_its_command(self) -> None:
        """That error is no ``Exception``."""
        for node in (self.follower, self.leader):
            refused, other = (node.propose(["add", key, 1], retry=False) for key in ("cancelled", "small"))
            self.assertEqual(self.cluster.error(refused, CommandRefused).reason, "check_failed")
            self.cluster.result(other)
        self.flushLoggedErrors(asyncio.CancelledError)


class QuotaTests(SynchronousTestCase):
    def test_check_gets_the_state_and_the_quota_of_its_node(self) -> None:
        def check(state: list[str], command: str, quota_bytes: int) -> None:
            if (size := len("".join(state))) >= quota_bytes:
                raise QuotaExceeded(size, quota_bytes)

        application = function_application(list[str](), list.append, check_command=check)
        with Cluster(application, config=ConsensusConfig(quota_bytes=3)) as cluster:
            cluster.propose("four")
            self.assertEqual(self.assertRaises(QuotaExceeded, cluster.propose, "more").limit, 3)

    def test_check_that_returns_false_does_not_let_the_command_pass(self) -> None:
        def check(state: list[str], command: str, quota_bytes: int) -> Any:
            return False

        with Cluster(function_application(list[str](), list.append, check_command=check)) as cluster:
            self.assertIn("returned False", str(self.assertRaises(CommandRefused, cluster.propose, "one")))
        self.flushLoggedErrors(TypeError)

    def test_quota_is_refused_for_an_application_that_would_ignore_it(self) -> None:
        application = function_application(list[str](), list.append)
        error = self.assertRaises(ConfigError, Cluster, application, config=ConsensusConfig(quota_bytes=3))
        self.assertIn("has no check_command", str(error))
