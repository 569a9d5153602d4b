"""What the nodes write and send for a command, and in which order."""

from typing import Any

from tests.kits.node_cluster import NodeTestCase
from zlayer_consensus.node import ConsensusNode
from zlayer_consensus.raft import AppendRequest


class WritePathTests(NodeTestCase):
    def setUp(self) -> None:
        super().setUp()
        self.cluster.settle()
        self.done: list[tuple[int, str]] = []
        for node in self.cluster.nodes.values():
            self.watch(node, node._runtime.network, "call")
            self.watch(node, node._runtime.log_store, "write")

    def watch(self, node: ConsensusNode, part: Any, name: str) -> None:
        method = getattr(part, name)

        def watched(*args: Any) -> Any:
            what = next((type(each).__name__ for each in args if isinstance(each, AppendRequest)), name)
            self.done.append((node.node_id, what))
            return method(*args)

        self.patch(part, name, watched)

    def test_leader_sends_entry_to_followers_before_writing_it_to_its_log(self) -> None:
        """Sending first lets the followers write to their disks at the same time as the leader."""
        self.cluster.result(self.leader.propose(["add", "a", 1], retry=False))
        mine = [what for node_id, what in self.done if node_id == self.leader.node_id and what != "call"]
        self.assertEqual(["AppendRequest", "AppendRequest", "write"], mine[:3])

    def test_single_command_costs_one_write_per_node_and_one_message_per_follower(self) -> None:
        for _ in range(50):
            self.cluster.result(self.leader.propose(["add", "a", 1], retry=False))
        self.cluster.settle()
        for node_id in self.cluster.nodes:
            self.assertEqual(50, self.done.count((node_id, "write")))
        self.assertEqual(100, self.done.count((self.leader.node_id, "AppendRequest")))

    def test_commands_of_one_reactor_turn_are_batched(self) -> None:
        for waiting in [self.leader.propose(["add", "a", 1], retry=False) for _ in range(100)]:
            self.cluster.result(waiting)
        self.assertEqual(2, self.done.count((self.leader.node_id, "AppendRequest")))
        self.assertEqual(3, len([what for _, what in self.done if what == "write"]))
