"""What a state machine asks of its own node waits until the present entry counts as applied."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any

from twisted.internet.defer import Deferred
from twisted.trial.unittest import SynchronousTestCase
from zope.interface import implementer

from tests.kits.simulated_nodes.node_cluster import ChunkedMachine, DiskCluster, NodeCluster, parts
from zlayer_consensus import Application, ConsensusNode, FunctionStateMachine, MemStateMachine, Query
from zlayer_consensus.storage import ApplyContext, IStateTimers

ADD = ["add", "n", 1]


@dataclass
class Everything(Query[Any]):
    pass


@implementer(IStateTimers)
class Calling(ChunkedMachine):
    """Adds in two steps, and calls a function between them. ``"later"`` leaves that to a timer."""

    def __init__(self, call: Callable[[], object]) -> None:
        super().__init__()
        self._call = call

    def apply(self, command: Any, context: ApplyContext) -> None:
        if command == "later":
            self.state["due"] = context.elapsed_ms + 100
        else:
            super().apply(command, context)
            self._call()
            self.state["copy"] = self.state["n"]

    def next_timer(self) -> Any:
        return self.state.get("due")

    def on_timer(self, context: ApplyContext) -> None:
        self.apply(ADD, context)
        del self.state["due"]


class CallsFromApplyTests(SynchronousTestCase):
    def start(self, call: Callable[[ConsensusNode], Deferred[Any]], make_machine: Any = Calling) -> ConsensusNode:
        """Start a node whose machine makes a call once."""
        self.calls: list[Deferred[Any]] = []

        def once() -> None:
            if not self.calls:
                self.calls.append(call(self.cluster.nodes[1]))

        self.cluster = DiskCluster(self, application=lambda: (make_machine(once),))
        self.cluster.application = Application(lambda: make_machine(once), query=lambda machine, _: machine.state)
        return self.cluster.bootstrap(1)

    def state_after_a_kill(self) -> Any:
        self.cluster.power_failure(1)
        self.cluster.make(1)
        self.cluster.leader()
        self.cluster.run(1.0)
        return self.cluster.nodes[1].machine.state

    def test_snapshot_from_apply_has_the_command_once(self) -> None:
        def plain(call: Callable[[], object]) -> FunctionStateMachine:
            def apply(state: dict[str, int], _command: object) -> None:
                state["n"] += 1
                call()
                state["copy"] = state["n"]

            return FunctionStateMachine({"n": 0}, apply)

        for make_machine in (plain, Calling):
            node = self.start(lambda node: node.snapshot(), make_machine)
            index = self.cluster.result(node.propose_with_index(ADD)).index
            position = self.cluster.result(self.calls[0])
            self.assertEqual(self.state_after_a_kill(), {"n": 1, "copy": 1})
            self.assertEqual(position.index, index)

    def test_snapshot_from_apply_has_the_command_although_the_entry_before_it_is_saved(self) -> None:
        node = self.start(lambda node: node.snapshot())
        self.cluster.result(node.snapshot())
        index = self.cluster.result(node.propose_with_index(ADD, retry=False)).index
        self.assertEqual(self.cluster.result(self.calls[0]).index, index)

    def test_call_from_apply_that_reaches_the_core_does_not_apply_the_command_again(self) -> None:
        node = self.start(lambda node: node.trigger("heartbeat"))
        self.cluster.result(node.propose(ADD, retry=False))
        self.assertEqual(node.machine.state, {"n": 1, "copy": 1})

    def test_snapshot_from_on_timer_has_the_timer_once(self) -> None:
        node = self.start(lambda node: node.snapshot())
        self.cluster.result(node.propose("later"))
        self.cluster.until(lambda: bool(self.calls))
        self.cluster.result(self.calls[0])
        self.assertEqual(self.state_after_a_kill(), {"n": 1, "copy": 1})

    def test_shutdown_from_apply_saves_the_command_once(self) -> None:
        node = self.start(lambda node: node.shutdown())
        self.cluster.result(node.propose("later"))  # so that there is something to save
        self.cluster.result(node.when_stopped())
        self.assertEqual(self.state_after_a_kill(), {"n": 1, "copy": 1})

    def test_shutdown_from_the_first_command_lets_it_end(self) -> None:
        node = self.start(lambda node: node.shutdown())
        index = self.cluster.result(node.propose_with_index(ADD, retry=False)).index
        self.cluster.result(node.when_stopped())
        self.assertEqual(parts(node).core.snapshot.last.index, index)  # type: ignore[union-attr]

    def test_reads_from_apply_see_the_whole_command(self) -> None:
        def state_of(machine: Calling) -> dict[str, Any]:
            return dict(machine.state)

        reads: list[Callable[[ConsensusNode], Deferred[Any]]] = [
            lambda node: node.read_state(state_of, stale=True),
            lambda node: node.read_state(state_of),
            lambda node: node.query(Everything(), stale=True),
            lambda node: node.wait_until(state_of),
            lambda node: node.wait_until(Everything()),
        ]
        for read in reads:
            node = self.start(read)
            self.cluster.result(node.propose(ADD))
            self.assertEqual(self.cluster.result(self.calls[0]), {"n": 1, "copy": 1})

    def test_snapshot_that_is_complete_within_a_callback_of_the_node_fires_with_its_own_position(self) -> None:
        cluster = NodeCluster(self)
        node = cluster.bootstrap(1, 2, 3)
        index = cluster.result(node.propose_with_index(ADD)).index
        self.assertEqual(cluster.result(node.read_state(len).addCallback(lambda _: node.snapshot())).index, index)

    def test_nothing_is_applied_while_the_machine_captures_its_snapshot(self) -> None:
        """An idle follower applies at its next input, and a call of the machine can be that input."""

        class Triggering(ChunkedMachine):
            def snapshot(self, version: int = 1) -> Iterator[bytes]:
                _ = follower.trigger("heartbeat").addErrback(lambda _stopped: None)
                return super().snapshot(version)

        cluster = NodeCluster(self)
        cluster.make_machine = lambda: MemStateMachine(ChunkedMachine())
        leader = cluster.bootstrap(1, 2)
        log, store = cluster.make_log(3), MemStateMachine(Triggering())
        follower = cluster.make(3, log, store)
        cluster.result(leader.add_learner(3, cluster.address(3)))
        write, written = log.write, Deferred[None]()

        def delayed() -> Deferred[None]:
            _ = written.addCallback((done := Deferred[None]()).callback)
            return done

        cluster.settle()
        self.patch(log, "write", lambda each: write(each).addCallback(lambda _: None if written.called else delayed()))
        cluster.result(leader.propose(ADD, retry=False))
        _ = leader.propose(["set", "other", 1], retry=False)
        cluster.step = 0.001
        cluster.until(lambda: parts(follower).core.commit_index > parts(follower).applied.index, 1.0)
        taken = follower.snapshot()
        written.callback(None)
        cluster.result(taken)
        cluster.crash(3)
        follower = cluster.make(3, machine=store.reopened(ChunkedMachine()))
        cluster.settle()
        self.assertEqual(follower.machine.state["n"], 1)
