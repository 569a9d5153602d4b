"""The driver alone, with a real core and a log in memory: the order of steps and effects, and the end of all waits."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import attrs
from twisted.internet.defer import CancelledError, Deferred
from twisted.internet.task import Clock
from twisted.logger import Logger
from twisted.trial.unittest import SynchronousTestCase

from tests.kits.simulated_nodes.node_cluster import NodeCluster
from zlayer_consensus import Application
from zlayer_consensus._access.admission import TimeBudget
from zlayer_consensus.errors import InvalidMessage, InvariantBroken, NodeStopped, NotLeader, StorageFailed
from zlayer_consensus.node._base._context import ChunkSizes, NodeContext
from zlayer_consensus.node._base._events import RecentEvents
from zlayer_consensus.node._base._lifecycle import Lifecycle
from zlayer_consensus.node._base._local_member import LocalMember
from zlayer_consensus.node._base._slow_functions import SlowFunctions
from zlayer_consensus.node._base._workers import workers_for
from zlayer_consensus.node._driver import Driver, EffectCallbacks
from zlayer_consensus.node._processors import declaration_of
from zlayer_consensus.raft import (
    AppendRequest,
    ConsensusConfig,
    Entry,
    EntryKind,
    LogId,
    LogWrite,
    Member,
    Membership,
    NewEntry,
    RaftCore,
    Reply,
    Role,
    VoteRequest,
)
from zlayer_consensus.storage import MemLogStore, MemStateMachine


class HeldLogStore(MemLogStore):
    """A log whose writes complete at once or, while ``is_held`` is set, when the test says so."""

    def __init__(self) -> None:
        super().__init__(1)
        self.is_held = False
        self.held: list[Deferred[None]] = []

    def write(self, write: LogWrite) -> Deferred[None]:
        written = super().write(write)
        if not self.is_held:
            return written

        held: Deferred[None] = Deferred()
        self.held.append(held)
        return held

    def complete(self) -> None:
        while self.held:
            self.held.pop(0).callback(None)


class DriverTestCase(SynchronousTestCase):
    """Node 1, of which only the driver exists. ``calls`` has the names of the callbacks that the driver has called."""

    def setUp(self) -> None:
        self.clock = Clock()
        self.calls: list[str] = []
        self.reactions: dict[str, Callable[[], object]] = {}
        self.is_awaited = False

        node = self._context()
        self.lifecycle = node.lifecycle
        self.log = HeldLogStore()
        recovered = self.successResultOf(self.log.open())
        self.core = RaftCore(node_id=1, config=node.config, start=recovered, random=lambda: 0.5, now=0.0)

        callbacks: dict[str, Any] = {each.name: self._recorder(each.name) for each in attrs.fields(EffectCallbacks)}
        callbacks["is_awaited"] = lambda: self.is_awaited
        callbacks["not_leader"] = lambda _leader_id: NotLeader(2, "node2:7000")
        self.driver = Driver(node, self.core, self.log)
        self.driver.connect(EffectCallbacks(**callbacks))
        self.lifecycle.started()
        self.driver.start()

    def _context(self) -> NodeContext:
        async def nothing() -> None:
            pass

        async def close() -> None:
            self.driver.stop()

        me = LocalMember(1, "", "node1:7000", "", "")
        config = ConsensusConfig()
        log = Logger()
        lifecycle = Lifecycle(me, self.clock, log, start=nothing, leave=nothing, halt=self._halt, close=close)
        machine = MemStateMachine({}, lambda _state, _command: None).machine
        return NodeContext(
            me=me,
            lifecycle=lifecycle,
            config=config,
            clock=lifecycle.clock,
            budget=TimeBudget(self.clock),
            wall_clock=self.clock.seconds,
            processor_clock=self.clock.seconds,
            log=log,
            events=RecentEvents(),
            chunk_sizes=ChunkSizes(),
            declaration=declaration_of(Application(lambda: machine), machine),
            make_worker=workers_for(self.clock),
            slow_functions=SlowFunctions(lifecycle, config),
        )

    def _halt(self) -> None:
        self.driver.halt()

    def _recorder(self, name: str) -> Callable[..., None]:
        def record(*_arguments: object) -> None:
            self.calls.append(name)
            reaction = self.reactions.pop(name, None)
            if reaction is not None:
                reaction()

        return record

    def bootstrap(self, *ids: int) -> None:
        members = [Member(node_id, bytes([node_id]) * 16, f"node{node_id}:7000") for node_id in ids]
        self.driver.bootstrap(Membership.initial(members))
        self.calls.clear()

    def lead_alone(self) -> None:
        self.bootstrap(1)
        self.clock.advance(0)
        self.assertIs(self.core.role, Role.LEADER)
        self.calls.clear()

    def propose(self) -> None:
        self.driver.propose([NewEntry(b"command")])

    def read(self) -> Deferred[int]:
        token: Deferred[int] = Deferred()
        self.driver.read(token)
        return token

    def append_from_leader(self) -> None:
        """Let node 2, as the leader of term 1, send the entry that follows the initial configuration."""
        entry = Entry.make(2, 1, EntryKind.COMMAND, b"command")
        append = AppendRequest(term=1, stream=1, seq=0, prev=LogId(0, 1), entries=(entry,), commit=1)
        self.driver.request(Deferred(), 2, append)


class StepTests(DriverTestCase):
    def test_timer_starts_an_election(self) -> None:
        self.bootstrap(1, 2, 3)
        self.clock.advance(self.core.next_wake)
        self.assertEqual(self.calls.count("send"), 2)

    def test_entry_is_committed_only_when_its_write_is_complete(self) -> None:
        self.lead_alone()
        self.log.is_held = True
        self.propose()
        self.assertNotIn("committed", self.calls)

        self.calls.clear()
        self.log.complete()
        self.assertEqual(self.calls, ["committed", "apply", "idle", "written"])

    def test_write_that_completes_at_once_is_processed_before_anything_is_applied(self) -> None:
        self.lead_alone()
        self.propose()
        self.assertEqual(self.calls, ["written", "committed", "apply", "idle"])

    def test_inputs_during_a_step_wait_for_its_end_and_keep_their_order(self) -> None:
        def read_twice() -> None:
            _ = self.read().addCallback(lambda _: self.calls.append("first read"))
            _ = self.read().addCallback(lambda _: self.calls.append("second read"))
            self.calls.append("asked")

        self.lead_alone()
        self.reactions["committed"] = read_twice
        self.propose()
        self.assertEqual(self.calls, ["written", "committed", "asked", "first read", "second read", "apply", "idle"])

    def test_input_while_applying_takes_effect_at_once(self) -> None:
        self.lead_alone()
        self.reactions["apply"] = lambda: self.successResultOf(self.read())
        self.propose()
        self.assertEqual(self.calls, ["written", "committed", "apply", "apply", "idle", "idle"])

    def test_follower_puts_off_applying_until_its_write_is_complete(self) -> None:
        self.bootstrap(1, 2, 3)
        self.log.is_held = True
        self.append_from_leader()
        self.assertNotIn("apply", self.calls)
        self.assertNotIn("reply", self.calls)

        self.log.complete()
        self.assertIn("apply", self.calls)
        self.assertIn("reply", self.calls)

    def test_follower_applies_during_its_write_if_somebody_waits(self) -> None:
        self.bootstrap(1, 2, 3)
        self.log.is_held = True
        self.is_awaited = True
        self.append_from_leader()
        self.assertIn("apply", self.calls)

    def test_refusal_has_the_address_of_the_leader(self) -> None:
        self.bootstrap(1, 2, 3)
        token: Deferred[int] = Deferred()
        self.driver.transfer(token, None)
        error = self.failureResultOf(token, NotLeader).value
        self.assertEqual(str(error), str(NotLeader(2, "node2:7000")))

    def test_invalid_message_fails_only_its_request(self) -> None:
        self.bootstrap(1, 2, 3)
        token: Deferred[Reply] = Deferred()
        self.driver.request(token, 1, VoteRequest(term=1, last=LogId(0, 1), campaign=1))
        self.failureResultOf(token, InvalidMessage)
        self.assertTrue(self.lifecycle.running)


class DurableTests(DriverTestCase):
    def test_wait_for_a_durable_entry_ends_at_once(self) -> None:
        self.lead_alone()
        self.successResultOf(self.driver.until_durable(self.core.last.index))

    def test_wait_ends_with_the_write_of_its_entry(self) -> None:
        self.lead_alone()
        self.log.is_held = True
        self.propose()
        written = self.driver.until_durable(self.core.last.index)
        later = self.driver.until_durable(self.core.last.index + 1)
        self.assertNoResult(written)

        self.log.complete()
        self.successResultOf(written)
        self.assertNoResult(later)

    def test_wait_ends_with_a_write_that_completes_at_once(self) -> None:
        self.lead_alone()
        written = self.driver.until_durable(self.core.last.index + 1)
        _ = written.addCallback(lambda _: self.calls.append("durable"))
        self.propose()
        self.assertEqual(self.calls, ["written", "committed", "apply", "idle", "durable"])

    def test_cancelled_wait_does_not_disturb_the_others(self) -> None:
        self.lead_alone()
        self.log.is_held = True
        self.propose()
        cancelled = self.driver.until_durable(self.core.last.index)
        other = self.driver.until_durable(self.core.last.index)
        cancelled.cancel()

        self.log.complete()
        self.failureResultOf(cancelled, CancelledError)
        self.successResultOf(other)


class StopTests(DriverTestCase):
    def test_proposal_during_a_step_stops_the_node(self) -> None:
        self.lead_alone()
        last = self.core.last.index
        self.reactions["committed"] = self.propose
        self.propose()

        self.assertIsInstance(self.lifecycle.cause, InvariantBroken)
        self.assertEqual(len(self.flushLoggedErrors(AssertionError)), 1)
        self.assertEqual(self.core.last.index, last + 1)

    def test_failed_write_stops_the_node_and_commits_nothing(self) -> None:
        self.lead_alone()
        self.log.is_held = True
        self.propose()
        error = StorageFailed("write", "memory", "it is broken")
        self.log.held.pop().errback(error)

        self.assertIs(self.lifecycle.cause, error)
        self.assertNotIn("committed", self.calls)

    def test_exception_in_a_step_fails_the_queued_inputs_in_a_later_turn(self) -> None:
        reads = []

        def read_and_raise() -> None:
            reads.append(self.read())
            raise ZeroDivisionError

        self.lead_alone()
        self.reactions["committed"] = read_and_raise
        self.propose()
        self.assertEqual(len(self.flushLoggedErrors(ZeroDivisionError)), 1)
        self.assertNotIn("apply", self.calls)
        self.assertNoResult(reads[0])

        self.clock.advance(0)
        self.failureResultOf(reads[0], NodeStopped)

    def test_input_after_halt_fails_at_the_stop(self) -> None:
        self.lead_alone()
        self.driver.halt()
        read = self.read()
        self.assertNoResult(read)

        self.driver.stop()
        self.failureResultOf(read, NodeStopped)

    def test_input_after_the_stop_fails_at_once(self) -> None:
        self.lead_alone()
        self.driver.stop()
        self.failureResultOf(self.read(), NodeStopped)

    def test_write_that_completes_after_the_stop_is_not_acknowledged(self) -> None:
        self.bootstrap(1, 2, 3)
        self.log.is_held = True
        self.append_from_leader()
        self.driver.stop()
        self.log.complete()
        self.assertNotIn("reply", self.calls)


class SlowSingleVoterTests(SynchronousTestCase):
    def test_status_blames_the_disk_until_the_only_voter_leads(self) -> None:
        cluster = NodeCluster(self)
        cluster.bootstrap(1)
        cluster.stop(1)
        log = cluster.logs[1].reopened()
        held: list[Deferred[None]] = []
        write = log.write

        def write_slowly(change: LogWrite) -> Deferred[None]:
            self.successResultOf(write(change))
            held.append(Deferred())
            return held[-1]

        self.patch(log, "write", write_slowly)
        node = cluster.make(1, log)
        for _ in ("its vote", "its first entry"):
            cluster.run(8.0, step=0.1)
            (problem,) = [each for each in node.metrics().problems if each.kind == "no_quorum"]
            self.assertIn("It is the only voter, and waits for its disk", problem.text)
            self.assertNotIn("network", problem.remedy)
            held[-1].callback(None)

        self.patch(log, "write", write)
        self.assertTrue(node.metrics().leads)
