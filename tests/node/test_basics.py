"""Elections, proposals and reads of whole nodes."""

from __future__ import annotations

import time
from functools import partial
from itertools import pairwise
from types import SimpleNamespace
from typing import Any, ClassVar

import pytest
from twisted.application.service import IService, MultiService
from twisted.internet.defer import CancelledError, Deferred
from twisted.internet.task import Clock
from twisted.trial.unittest import SynchronousTestCase
from zope.interface.verify import verifyObject

from tests.kits.simulated_nodes.node_cluster import START_OF_TIME, NodeCluster, NodeTestCase, propose_all
from zlayer_consensus.errors import (
    ConversionError,
    DeadlineExceeded,
    DomainError,
    NodeStopped,
    NotLeader,
    Overloaded,
    ProposalTooLarge,
    SessionSequenceReused,
)
from zlayer_consensus.network import IRaftService
from zlayer_consensus.node import Applied, ConsensusNode
from zlayer_consensus.storage import MemLogStore

DAY = 86_400.0


class ProposeTests(NodeTestCase):
    def test_propose_returns_result_of_apply_and_replicates_command(self) -> None:
        self.assertIsNone(self.cluster.result(self.leader.propose(["set", "a", 1])))
        self.assertEqual(self.cluster.result(self.leader.propose(["set", "a", 2])), 1)
        self.cluster.settle()
        self.assertEqual(self.cluster.states(), [{"a": 2}] * 3)

    def test_propose_with_index_returns_log_index_and_result(self) -> None:
        applied = self.cluster.result(self.leader.propose_with_index(["add", "n", 5]))
        self.assertIsInstance(applied, Applied)
        self.assertEqual(applied.result, 5)
        self.assertEqual(applied.index, self.leader.metrics().last_applied)

    def test_apply_gets_the_keys_of_a_plain_command_in_the_callers_order(self) -> None:
        person = {"name": 1, "id": 2, "city": 3}
        self.cluster.result(self.follower.propose(["set", "person", person | {"nested": [person]}]))
        self.cluster.settle()
        for state in self.cluster.states():
            self.assertEqual(list(state["person"]), [*person, "nested"])
            self.assertEqual(list(state["person"]["nested"][0]), list(person))

    def test_repetition_with_the_keys_in_another_order_is_refused_and_not_applied(self) -> None:
        session = self.cluster.result(self.leader.register_session())
        propose = partial(self.leader.propose, session=session, sequence=1)
        for _ in range(2):
            self.assertIsNone(self.cluster.result(propose(["set", "key", {"b": 1, "a": 2}])))
        self.cluster.error(propose(["set", "key", {"a": 2, "b": 1}]), SessionSequenceReused)
        self.assertEqual(list(self.leader.machine.state["key"]), ["b", "a"])

    def test_proposals_from_one_caller_are_applied_in_order(self) -> None:
        """A caller can rely on the order without waiting for each result (H-88)."""
        waiting = [self.leader.propose(["add", "n", 1], retry=False) for _ in range(500)]
        self.assertEqual([self.cluster.result(each) for each in waiting], list(range(1, 501)))

    def test_refusal_of_one_command_does_not_affect_the_others_of_its_turn(self) -> None:
        requests = [["set", "a", 1], ["fail", "no"], ["add", "a", 1]]
        first, failed, last = self.cluster.result(propose_all(self.leader, requests))
        self.assertEqual((first, last), (None, 2))
        assert isinstance(failed, DomainError)
        self.assertEqual(failed.reason, "no")

    def test_domain_error_reaches_proposer_and_node_keeps_running(self) -> None:
        """The error keeps its reason, message and details (H-81)."""
        error = self.cluster.error(self.leader.propose(["fail", "sold_out"]), DomainError)
        self.assertEqual((error.reason, error.message, error.details), ("sold_out", "as asked for", {"key": 1}))
        self.assertIsNone(self.cluster.result(self.leader.propose(["set", "a", 1])))

    @pytest.mark.slow
    def test_apply_context_has_index_leader_time_and_elapsed_time(self) -> None:
        """The context's values come from the log entry, so they are the same on every node (H-80)."""
        index, time_ms, before = self.cluster.result(self.leader.propose(["time"]))
        self.assertEqual(index, self.leader.metrics().last_applied)
        self.assertLess(abs(time_ms / 1000 - START_OF_TIME - self.cluster.clock.seconds()), 0.1)
        self.cluster.wall_error = -100 * START_OF_TIME
        self.cluster.run(60.0, step=0.05)
        _, time_ms, after = self.cluster.result(self.leader.propose(["time"]))
        self.assertTrue(59_000 < after - before < 61_000, after - before)
        self.assertGreaterEqual(time_ms, 0)

    def test_follower_raises_not_leader_when_forwarding_is_disabled(self) -> None:
        """The error has the leader's peer address and client address (A-29)."""
        error = self.cluster.error(self.follower.propose(["add", "n", 2], forward=False), NotLeader)
        leader = self.leader.node_id
        self.assertEqual(error.leader_id, leader)
        self.assertEqual(error.leader_address, f"node{leader}:7000")
        self.assertEqual(error.leader_client_address, f"client{leader}:8000")
        self.assertEqual(self.leader.machine.state, {})

    def test_oversized_proposal_is_refused(self) -> None:
        """The error has the size and the limit (A-28)."""
        error = self.cluster.error(self.leader.propose(["set", "a", "x" * (5 << 20)]), ProposalTooLarge)
        self.assertEqual(error.limit, 1544 << 10)  # the default of max_proposal_bytes
        self.assertGreater(error.size, 5 << 20)

    def test_unencodable_command_is_refused_without_appending_an_entry(self) -> None:
        last = self.leader.metrics().last
        self.cluster.error(self.leader.propose(object()), ConversionError)
        self.assertEqual(self.leader.metrics().last, last)

    def test_invalid_session_arguments_are_refused(self) -> None:
        for arguments in ({"session": 1}, {"sequence": 1}, {"session": -1, "sequence": 1}, {"session": "1"}):
            with self.subTest(arguments):
                waiting = self.leader.propose(["time"], **arguments)
                self.cluster.error(waiting, ValueError)

    @pytest.mark.slow
    def test_proposals_that_exceed_one_batch_are_all_replicated(self) -> None:
        waiting = [self.leader.propose(["set", str(n), "x" * 1000]) for n in range(5000)]
        for each in waiting:
            self.cluster.result(each)
        self.cluster.settle()
        self.assertEqual(len(self.follower.machine.state), 5000)


class BoundedQueueTests(NodeTestCase):
    settings: ClassVar[dict[str, Any]] = {"max_pending_proposals": 10, "_max_pending_reads": 5}

    def test_proposals_beyond_queue_limit_are_refused_immediately(self) -> None:
        """The excess proposals fail with ``Overloaded``, and the accepted ones are applied (A-28)."""
        waiting = [self.leader.propose(["add", "n", 1], retry=False) for _ in range(12)]
        for late in waiting[10:]:
            error = self.failureResultOf(late, Overloaded).value
            self.assertEqual((error.queue, error.limit), ("proposals", 10))
        self.assertEqual([self.cluster.result(each) for each in waiting[:10]], list(range(1, 11)))
        self.assertEqual(self.cluster.result(self.leader.propose(["add", "n", 1])), 11)
        self.assertEqual(self.leader.metrics().pending_proposals, 0)

    def test_reads_beyond_queue_limit_are_refused_immediately(self) -> None:
        waiting = [self.leader.read_state(lambda state: len(state)) for _ in range(6)]
        self.failureResultOf(waiting[5], Overloaded)
        self.assertEqual([self.cluster.result(each) for each in waiting[:5]], [0] * 5)
        self.assertEqual(self.leader.metrics().pending_reads, 0)

    def test_proposals_beyond_byte_limit_are_refused_immediately(self) -> None:
        cluster = NodeCluster(self, max_pending_bytes=2000, max_proposal_bytes=1500)
        leader = cluster.bootstrap(1)
        first, second = (leader.propose(["set", "a", "x" * 1200], retry=False) for _ in range(2))
        self.failureResultOf(second, Overloaded)
        cluster.result(first)


class ReadTests(NodeTestCase):
    def read(self, state: Any) -> Any:
        return dict(state)

    def test_reads_on_every_node_see_acknowledged_writes(self) -> None:
        """A follower gets its read index from the leader (H-73, H-75)."""
        for n in range(20):
            self.cluster.result(self.leader.propose(["set", "n", n]))
            for node in self.cluster.nodes.values():
                self.assertEqual(self.cluster.result(node.read_state(self.read)), {"n": n})

    def test_new_leader_reads_what_previous_leader_committed(self) -> None:
        """A new leader applies the first entry of its term before it serves a read (J-48)."""
        self.cluster.result(self.leader.propose(["set", "n", 1]))
        old = self.leader.node_id
        self.cluster.crash(old)
        new = self.cluster.leader([node_id for node_id in self.ids if node_id != old])
        read = new.read_state(lambda state: (dict(state), new.metrics().last_applied))
        state, applied = self.cluster.result(read)
        self.assertEqual(state, {"n": 1})
        position = self.cluster.result(new.propose_with_index(["set", "n", 2], retry=False)).index
        self.assertEqual(applied, position - 1)

    def test_ensure_linearizable_waits_until_read_index_is_applied(self) -> None:
        applied = self.cluster.result(self.leader.propose_with_index(["set", "n", 1]))
        for node in self.cluster.nodes.values():
            index = self.cluster.result(node.ensure_linearizable())
            self.assertGreaterEqual(index, applied.index)
            self.assertGreaterEqual(node.metrics().last_applied, index)

    def test_follower_read_raises_not_leader_when_forwarding_is_disabled(self) -> None:
        error = self.cluster.error(self.follower.read_state(self.read, forward=False), NotLeader)
        self.assertEqual(error.leader_id, self.leader.node_id)
        self.cluster.error(self.follower.ensure_linearizable(forward=False), NotLeader)

    def test_stale_read_returns_immediately(self) -> None:
        self.cluster.result(self.leader.propose(["set", "n", 1]))
        self.cluster.settle()
        waiting = self.follower.read_state(self.read, stale=True)
        self.assertEqual(self.successResultOf(waiting), {"n": 1})

    def test_exception_in_read_function_fails_only_that_read(self) -> None:
        def broken(_machine: Any) -> None:
            raise ZeroDivisionError

        self.cluster.error(self.leader.read_state(broken), ZeroDivisionError)
        self.cluster.result(self.leader.propose(["set", "n", 1]))

    def test_read_result_that_cannot_be_copied_is_refused_with_a_hint(self) -> None:
        """Results are copied so that they do not change with the state. A view of a dict cannot be copied."""
        error = self.cluster.error(self.leader.read_state(lambda state: state.items()), TypeError)
        self.assertIn("dict_items cannot be copied", str(error))
        self.assertIn("return a list", str(error))

    def test_deposed_leader_does_not_serve_stale_reads(self) -> None:
        """An isolated leader must not respond from its outdated state (H-71, J-53)."""
        old = self.leader
        self.cluster.isolate(old)
        waiting = old.read_state(self.read, timeout=10.0)
        here_only = old.read_state(self.read, timeout=10.0, forward=False)
        long_read = old.read_state(self.read, timeout=60.0)
        new = self.cluster.leader([node.node_id for node in self.cluster.followers()])
        self.cluster.result(new.propose(["set", "n", 1]))
        self.cluster.error(here_only, NotLeader)
        self.cluster.error(waiting, NotLeader)
        self.cluster.network.heal()
        self.assertEqual(self.cluster.result(long_read), {"n": 1})
        self.cluster.until(lambda: old.leader_id == new.node_id)
        self.assertEqual(self.cluster.result(old.read_state(self.read)), {"n": 1})

    def test_read_without_quorum_fails_at_its_deadline(self) -> None:
        """The read ends even though no peer responds (J-47)."""
        self.cluster.network.partition(*[[self.cluster.address(node_id)] for node_id in self.ids])
        waiting = self.leader.read_state(self.read, timeout=0.3)
        error = self.cluster.error(waiting, DeadlineExceeded, seconds=0.4)
        self.assertEqual((error.operation, error.seconds), ("read", 0.3))

    def test_cancelled_read_does_not_call_its_function(self) -> None:
        calls: list[Any] = []
        waiting = self.leader.read_state(calls.append)
        waiting.cancel()
        self.failureResultOf(waiting, CancelledError)
        self.cluster.run(1.0)
        self.assertEqual((calls, self.leader.metrics().pending_reads), ([], 0))


class ElectionTests(NodeTestCase):
    def test_subscribers_are_notified_of_leader_and_role_changes(self) -> None:
        node = self.follower
        leaders: list[int | None] = []
        roles: list[str] = []
        node.on_leader_change(leaders.append)
        node.on_role_change(roles.append)
        gone: list[str] = []
        node.on_role_change(gone.append)()

        def broken(_role: str) -> None:
            raise ZeroDivisionError

        end = node.on_role_change(broken)
        self.cluster.result(self.leader.transfer_leadership(node.node_id))
        self.cluster.until(lambda: node.is_leader)
        self.assertEqual(leaders[-1], node.node_id)
        self.assertEqual((roles[-1], gone), ("leader", []))
        self.assertGreaterEqual(len(self.flushLoggedErrors(ZeroDivisionError)), 1)
        end()
        end()

    def test_trigger_elect_starts_an_election(self) -> None:
        node = self.follower
        self.cluster.run(3.0)
        term = node.metrics().term
        self.cluster.crash(self.leader.node_id)
        self.cluster.run(1.6)  # long enough for the followers to grant votes again
        self.cluster.result(node.trigger("elect"))
        self.cluster.until(lambda: self.cluster.leader().metrics().term > term)

    def test_trigger_heartbeat_contacts_followers_immediately(self) -> None:
        self.cluster.run(1.0)
        self.cluster.until(lambda: not any(p.responded_within(0.1) for p in self.leader.metrics().replication.values()))
        self.cluster.result(self.leader.trigger("heartbeat"))
        self.cluster.run(0.02, step=0.005)
        self.assertTrue(all(p.responded_within(0.03) for p in self.leader.metrics().replication.values()))
        with self.assertRaises(ValueError):
            _ = self.leader.trigger("nonsense")

    def test_properties_report_members_and_leader(self) -> None:
        for node in self.cluster.nodes.values():
            self.assertEqual(node.voter_ids, {1, 2, 3})
            self.assertEqual(node.learner_ids, frozenset())
            self.assertEqual(node.leader_id, self.leader.node_id)
            leader = node.serving.leader_member()
            assert leader is not None
            self.assertEqual(leader.peer_address, self.leader.peer_address)
        self.assertEqual(self.leader.metrics().replication.keys(), {1, 2, 3} - {self.leader.node_id})
        self.assertTrue(self.leader.metrics().recovered)
        self.assertEqual(self.follower.metrics().replication, {})


class ServiceTests(SynchronousTestCase):
    def test_node_starts_and_stops_with_its_parent_service(self) -> None:
        cluster = NodeCluster(self)
        node = cluster.make(1)
        self.assertTrue(verifyObject(IService, node))
        self.assertTrue(verifyObject(IRaftService, node.raft_service))
        parent = MultiService()
        node.setServiceParent(parent)
        parent.startService()
        self.assertTrue(node.running)
        cluster.result(node.bootstrap())
        cluster.leader()
        stopping = parent.stopService()
        self.assertIsInstance(stopping, Deferred)
        cluster.result(stopping)
        self.assertTrue(node.metrics().stopped)
        self.assertIsNone(self.successResultOf(node.when_stopped()))
        self.failureResultOf(node.start(), NodeStopped)

    def test_node_without_cluster_can_be_shut_down_twice(self) -> None:
        cluster = NodeCluster(self)
        node = cluster.make(1)
        self.successResultOf(node.start())
        cluster.result(node.shutdown())
        cluster.result(node.shutdown())

    def test_invalid_node_id_is_refused(self) -> None:
        cluster = NodeCluster(self)
        for node_id in (0, -1, True):
            with self.assertRaises(ValueError):
                cluster.make(node_id)

    def test_machine_in_the_place_of_its_store_is_refused_with_the_names_of_the_stores(self) -> None:
        cluster = NodeCluster(self)
        machine: Any = cluster.make_machine().machine
        with self.assertRaisesRegex(TypeError, "MemStateMachine.*FileStateMachine.*not a FunctionStateMachine"):
            ConsensusNode(
                node_id=9,
                peer_address="node9:7000",
                log_store=MemLogStore(9),
                state_machine=machine,
                network=cluster.network.endpoint("node9:7000"),
                clock=Clock(),
            )


class WallClockTests(NodeTestCase):
    def test_wall_clock_jump_causes_no_election_and_no_jump_in_elapsed_time(self) -> None:
        """The wall clock jumps a day ahead and a day back, while writes and reads keep working (H-14)."""
        term = self.leader.metrics().term
        times, elapsed = [], []
        for jump in (0.0, DAY, -DAY, 0.0):
            self.cluster.wall_error = jump
            self.cluster.run(10.0)
            _, time_ms, elapsed_ms = self.cluster.result(self.leader.propose(["time"]))
            times.append(time_ms)
            elapsed.append(elapsed_ms)
            self.assertEqual(self.cluster.result(self.follower.read_state(lambda state: len(state))), 0)
        self.assertGreaterEqual(times[1] - times[0], DAY * 1000)
        self.assertLessEqual(times[2] - times[0], -DAY * 1000 + 60_000)
        passed = [later - earlier for earlier, later in pairwise(elapsed)]
        self.assertEqual([10, 10, 10], [round(each / 1000) for each in passed])
        self.assertEqual((self.cluster.leader(), self.leader.metrics().term), (self.leader, term))

    @pytest.mark.slow
    def test_elapsed_time_does_not_jump_ahead_after_restart_and_transfer(self) -> None:
        """If elapsed time advanced faster than real time across a change of leader, leases would expire early."""
        cluster, node_id = self.cluster, self.leader.node_id
        cluster.run(120.0, step=0.1)
        cluster.crash(node_id)
        restarted = cluster.make(node_id)
        cluster.result(cluster.leader().transfer_leadership(node_id))
        started = cluster.clock.seconds()
        _, _, granted_ms = cluster.result(restarted.propose(["time"]))
        cluster.result(restarted.transfer_leadership())
        _, _, now_ms = cluster.result(cluster.leader().propose(["time"]))
        self.assertLessEqual(now_ms - granted_ms, (cluster.clock.seconds() - started) * 1000 + 1)

    def test_elapsed_time_does_not_come_from_wall_clock_of_reactor(self) -> None:
        """A reactor's ``seconds`` is the wall clock, which can jump, so the node uses a monotonic clock instead."""
        wall = Clock()
        self.patch(time, "time", wall.seconds)
        reactor: Any = SimpleNamespace(seconds=time.time, callLater=wall.callLater, callFromThread=lambda _: None)
        node = ConsensusNode(
            node_id=9,
            peer_address="node9:7000",
            log_store=MemLogStore(9),
            state_machine=self.cluster.make_machine(),
            network=self.cluster.network.endpoint("node9:7000"),
            clock=reactor,
        )
        self.successResultOf(node.start())
        _ = node.bootstrap()
        wall.pump([0.1] * 1000)
        proposal = node.propose(["time"])
        wall.pump([0.1] * 3)
        _, _, elapsed_ms = self.successResultOf(proposal)
        self.assertLess(elapsed_ms, 90_000)  # the wall clock has advanced by 100 s
        _ = node.shutdown()
        wall.pump([1.0] * 10)
