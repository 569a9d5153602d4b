"""Long work is done in time slices, so that timers and heartbeats are not delayed."""

from __future__ import annotations

from collections import Counter
from typing import Any

from twisted.internet.defer import gatherResults
from twisted.internet.task import Clock
from twisted.trial.unittest import SynchronousTestCase

from tests.kits.simulated_nodes.node_cluster import NodeCluster, propose_all
from zlayer_consensus.storage import MemLogStore, MemStateMachine

from ..kits.turns import turn


class WorkPerTurn:
    """Counts how many units of work are done in each turn of the reactor.

    :param seconds: how long each unit takes.
    """

    def __init__(self, clock: Clock, seconds: float, total: int) -> None:
        self.done: Counter[int] = Counter()
        self._clock, self._seconds, self._total = clock, seconds, total
        self._turn = 0

    def work(self, *_: object) -> None:
        self._clock.rightNow += self._seconds
        self.done[self._turn] += 1

    def apply(self, state: object, command: object) -> None:
        self.work()

    def turn(self) -> None:
        self._turn += 1
        if self.done.total() < self._total:
            self._clock.callLater(0, self.turn)


class TimeSliceTests(SynchronousTestCase):
    def test_entries_are_applied_in_time_slices(self) -> None:
        """A slice is limited by time, regardless of how many entries one read of the log returns."""
        for count, size, seconds, most in ((500, 0, 0.001, 16), (100, 60_000, 0.003, 4), (20, 250_000, 0.006, 2)):
            with self.subTest(count):
                cluster = NodeCluster(self)
                turns = WorkPerTurn(cluster.clock, seconds, count)
                cluster.make_machine = lambda turns=turns: MemStateMachine({}, turns.apply)  # type: ignore[misc]
                waiting = propose_all(cluster.bootstrap(1), [bytes(size)] * count)
                turns.turn()
                cluster.result(waiting)
                self.assertEqual(turns.done.total(), count)
                self.assertLessEqual(max(turns.done.values()), most)

    def test_log_is_read_once_for_many_time_slices(self) -> None:
        """A node that replays slow commands at startup must not read the uncached entries again for each slice."""
        cluster = NodeCluster(self, _log_cache_bytes=0, digest_interval=0)
        cluster.result(propose_all(cluster.bootstrap(1), [None] * 100))
        cluster.crash(1)
        turns = WorkPerTurn(cluster.clock, 0.01, 100)
        read, reads = MemLogStore.read, []

        def note(log: MemLogStore, first: int, *others: int) -> Any:
            reads.append(first)
            return read(log, first, *others)

        self.patch(MemLogStore, "read", note)
        cluster.make(1, machine=MemStateMachine({}, turns.apply))
        cluster.until(lambda: turns.done.total() == 100)
        self.assertEqual(len(reads), 1)

    def test_many_slow_reads_are_spread_over_several_reactor_turns(self) -> None:
        cluster = NodeCluster(self)
        leader = cluster.bootstrap(1)
        turns = WorkPerTurn(cluster.clock, 0.004, 50)
        waiting = [leader.read_state(turns.work) for _ in range(50)]
        turns.turn()
        for each in waiting:
            cluster.result(each)
        self.assertLessEqual(max(turns.done.values()), 3)

    def test_rpcs_that_arrive_together_share_a_time_slice(self) -> None:
        """Each RPC commits entries, but together they block the reactor no longer than one would."""
        cluster = NodeCluster(self)
        cluster.network.default.delay = (0.01, 0.01)
        applied: list[list[str]] = []

        def make_machine() -> MemStateMachine:
            commands: list[str] = []
            applied.append(commands)

            def slow(state: dict[str, Any], command: Any) -> None:
                commands.append(command)
                if commands is applied[lagging - 1]:
                    cluster.clock.rightNow += 0.004

            return MemStateMachine({}, slow)

        lagging = 0
        cluster.make_machine = make_machine
        leader = cluster.bootstrap(1, 2, 3)
        lagging = next(node_id for node_id, node in cluster.nodes.items() if node is not leader)
        commands, path = applied[lagging - 1], (leader.peer_address, cluster.address(lagging))
        cluster.network.clog(*path)
        for number in range(6):
            cluster.result(gatherResults([leader.propose(f"{number}a"), leader.propose(f"{number}b")]))
        cluster.network.unclog(*path)
        cluster.clock.rightNow += 0.01
        turn(cluster.clock)
        self.assertTrue(commands)
        self.assertLessEqual(len(commands), 3)
        cluster.until(lambda: len(commands) == 12)
