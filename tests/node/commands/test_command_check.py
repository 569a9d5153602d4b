"""``check_command`` sees every command before the leader appends it."""

from __future__ import annotations

from typing import Any

from tests.kits.node_cluster import NodeTestCase
from zlayer_consensus.errors import InvalidMessage, QuotaExceeded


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

    def test_command_check_runs_once_for_write_that_waited_for_a_leader(self) -> None:
        """Each command is checked once, whether its node wins the election or forwards it to the winner."""
        cluster = self.cluster
        cluster.crash(self.leader.node_id)
        keys = ("large", "bug", "small")
        writes = [[node.propose(["add", key, 1]) for key in keys] for node in cluster.nodes.values()]
        for large, bug, small in writes:
            cluster.error(large, QuotaExceeded)
            cluster.error(bug, InvalidMessage)
            cluster.result(small)
        self.assertEqual(cluster.leader().machine.state, {"small": 2})
        self.assertEqual(len(self.checked), 6)
