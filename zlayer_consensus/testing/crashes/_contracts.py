"""Contracts for power failures and disk errors, as tests for any store that can run on a simulated disk."""

from __future__ import annotations

from random import Random
from typing import ClassVar

from ...raft import NO_RUN_ID, RunId
from ...storage import IExecutor, ILogStore, IStateMachineStore
from .._contracts._log_store import Base
from .._simfs import SimulatedFileSystem
from ._explore import CrashStatistics, CrashSubject, Workload, explore_crashes, explore_failures
from ._logs import GatedExecutor, LogSubject, log_workload, outcome
from ._nodes import NODE_SCRIPTS, NodeSubject, node_workload
from ._scripts import SCRIPTS, random_script
from ._snapshots import SNAPSHOT_STEPS, SnapshotSubject, snapshot_workload
from ._survivors import Depth, survivors


class _Crashes(Base):
    depth: ClassVar[Depth] = Depth()
    """How thoroughly each test explores the states after a crash."""

    def crash(
        self, subject: CrashSubject, workload: Workload, files: SimulatedFileSystem, seed: object
    ) -> CrashStatistics:
        """Simulate a power failure at every operation of a workload; check that some files were torn.

        :meta private:
        """
        seen = explore_crashes(subject, workload, depth=self.depth, files=files, seed=seed)
        self.assertGreater(seen.torn, 0, f"{seed}: nothing was torn: does it write through the file system given?")
        return seen

    def fail_each(
        self, subject: CrashSubject, workload: Workload, files: SimulatedFileSystem, seed: object
    ) -> CrashStatistics:
        """Let every operation of a workload fail.

        :meta private:
        """
        return explore_failures(subject, workload, files=lambda: files.crash("all"), seed=seed)


class LogStoreCrashContract(_Crashes):
    """Tests for a log store in which the power fails at every file operation, or a single operation fails.

    Mix the class into a ``twisted.trial.unittest.SynchronousTestCase``, and define how to make a store::

        class MyLogStoreCrashTests(LogStoreCrashContract, SynchronousTestCase):
            def make_log(self, files, executor):
                return MyLogStore("/log", node_id=1, file_system=files, executor=executor)

    The store must access its files through ``IFileSystem``, and run blocking work on an ``IExecutor``. It creates its
    own directory, whose parent exists. Configure small files, so that more cases occur. In the repository,
    ``tests/kits/storage/rewriting_log_store.py`` is a short log store that passes these tests.

    The store must open in every state that a power failure can leave. It must then contain every acknowledged write,
    and no entry that was truncated. It may also contain a prefix of the unacknowledged writes, without gaps. Whatever
    data the store reports after opening must survive another power failure.

    :class:`StateMachineStoreCrashContract` tests a snapshot store in the same way, which you create in
    ``make_machine_store(files, executor)``. :class:`NodeCrashContract` checks that the log store and the snapshot store
    are consistent after a power failure.
    """

    def make_log(self, files: SimulatedFileSystem, executor: IExecutor) -> ILogStore:
        """Return a store, not open, on a disk that may have the files of an earlier one.

        :param executor: must run all access to the disk.
        """
        raise NotImplementedError

    def subject(self) -> CrashSubject:
        """Return the subject that opens the store and checks its content.

        :meta private:
        """
        return LogSubject(self.make_log)

    def initialized_disk(self) -> SimulatedFileSystem:
        """Return a disk on which a store was opened and closed.

        :meta private:
        """
        files = SimulatedFileSystem()
        log = self.make_log(files, GatedExecutor())
        outcome(log.open())
        outcome(log.close())
        return files.crash("all")

    def crash_script(self, name: str) -> None:
        """Let the power fail at every operation of a script.

        :meta private:
        """
        workload = log_workload(self.make_log, SCRIPTS[name]().steps)
        self.crash(self.subject(), workload, self.initialized_disk(), name)

    def test_recovers_from_crash_during_first_open(self) -> None:
        """The power fails while the store is created, and while the node joins its cluster."""
        workload = log_workload(self.make_log, SCRIPTS["identity"]().steps)
        self.crash(self.subject(), workload, SimulatedFileSystem(), "identity")

    def test_recovers_from_crash_during_append(self) -> None:
        """The power fails while entries are appended, with and without term, vote and commit."""
        self.crash_script("append")

    def test_recovers_from_crash_during_truncation(self) -> None:
        """Truncated entries do not come back."""
        self.crash_script("conflict")

    def test_recovers_from_crash_during_large_write(self) -> None:
        """Any of the many sectors of a large write may be lost."""
        self.crash_script("large")

    def test_recovers_from_crash_during_group_commit(self) -> None:
        """The power fails while several writes are pending."""
        self.crash_script("groups")

    def test_recovers_from_crash_during_file_rotation(self) -> None:
        """The power fails while the log changes to another file, and while it is truncated across files."""
        self.crash_script("rotate")

    def test_recovers_from_crash_during_purge(self) -> None:
        """The power fails while the oldest entries are purged."""
        self.crash_script("purge")

    def test_recovers_from_crash_during_reset(self) -> None:
        """The power fails while the log is reset to begin after a snapshot."""
        self.crash_script("reset")

    def test_recovers_from_crash_during_close_and_reopen(self) -> None:
        """The power fails while the log is closed and opened again."""
        self.crash_script("stops")

    def test_run_ids_stay_consistent_after_crash(self) -> None:
        """A run has a higher start count than all saved ones, and the known run ids are the old or the new ones."""
        files = SimulatedFileSystem()
        run_id = NO_RUN_ID
        heard = [dict[bytes, RunId]()]
        moments: list[tuple[SimulatedFileSystem, RunId, list[dict[bytes, RunId]]]] = []
        files.before = lambda _operation, _path: moments.append((files.crash(process_only=True), run_id, heard))
        for count in range(1, 4):
            log = self.make_log(files, GatedExecutor())
            outcome(log.open())
            news = {b"p" * 16: RunId(count, b"%08d" % count)}
            heard = [*heard, news]
            outcome(log.save_run_ids(news))
            run_id = log.run_id
            heard = [news]
            outcome(log.close())
        torn = 0
        for at, (disk, run_id, heard) in enumerate(moments):
            for _, kept in survivors(disk, self.depth, Random(at)):
                left = disk.crash(kept)
                torn += bool(left.torn_files)
                log = self.make_log(left, GatedExecutor())
                outcome(log.open())
                self.assertGreater(log.run_id.count, run_id.count)
                self.assertTrue(log.run_id.continues(run_id))
                self.assertIn(dict(log.known_run_ids), heard)
        self.assertGreater(torn, 0)

    def test_recovers_from_crash_during_random_operations(self) -> None:
        """The power fails during random scripts."""
        for seed in range(2):
            workload = log_workload(self.make_log, random_script(seed, 12).steps)
            self.crash(self.subject(), workload, self.initialized_disk(), f"random script {seed}")

    def test_recovers_from_failure_of_any_file_operation(self) -> None:
        """Acknowledged writes survive the failure of any operation."""
        for name in ("conflict", "groups", "rotate", "purge", "reset"):
            workload = log_workload(self.make_log, SCRIPTS[name]().steps)
            self.fail_each(self.subject(), workload, self.initialized_disk(), name)


class StateMachineStoreCrashContract(_Crashes):
    """Tests for a snapshot store, used like :class:`LogStoreCrashContract`."""

    def make_machine_store(self, files: SimulatedFileSystem, executor: IExecutor) -> IStateMachineStore:
        """Return a store, not open, on a disk that may have the files of an earlier one. Any state machine will do.

        :param executor: must run all access to the disk.
        """
        raise NotImplementedError

    def subject(self) -> CrashSubject:
        """Return the subject that opens the store and checks its content.

        :meta private:
        """
        return SnapshotSubject(self.make_machine_store)

    def crash_steps(self, name: str) -> None:
        """Let the power fail at every operation of a script.

        :meta private:
        """
        workload = snapshot_workload(self.make_machine_store, SNAPSHOT_STEPS[name])
        self.crash(self.subject(), workload, SimulatedFileSystem(), name)

    def test_recovers_from_crash_while_taking_snapshot(self) -> None:
        """After a power failure, the old or the new snapshot is there, and complete."""
        self.crash_steps("take")

    def test_recovers_from_crash_while_receiving_snapshot(self) -> None:
        """The old or the new snapshot survives a power failure while the store receives one from a leader."""
        self.crash_steps("receive")

    def test_recovers_from_crash_during_interrupted_transfer(self) -> None:
        """The store is closed and opened again in the middle of a transfer."""
        self.crash_steps("restart")

    def test_recovers_from_crash_during_second_snapshot_at_same_position(self) -> None:
        """A second snapshot of the same position does not replace the first one."""
        self.crash_steps("twice")

    def test_recovers_from_crash_while_aborting_snapshot(self) -> None:
        """Aborted snapshots and transfers leave no trace."""
        self.crash_steps("give up")

    def test_recovers_from_crash_during_close_and_reopen(self) -> None:
        """The power fails while the store is closed and opened again."""
        self.crash_steps("stops")

    def test_recovers_from_failure_of_any_file_operation(self) -> None:
        """A published snapshot survives the failure of any operation."""
        for name in ("take", "restart", "give up"):
            workload = snapshot_workload(self.make_machine_store, SNAPSHOT_STEPS[name])
            self.fail_each(self.subject(), workload, SimulatedFileSystem(), name)


class NodeCrashContract(_Crashes):
    """Tests for the two stores of a node together: after a power failure, log and snapshot must be consistent."""

    # The contracts above explore each store by itself more thoroughly.
    depth = Depth(exhaustive=2, samples=1, subsets=1)

    def make_log(self, files: SimulatedFileSystem, executor: IExecutor) -> ILogStore:
        """See :meth:`LogStoreCrashContract.make_log`. The node id must be 1."""
        raise NotImplementedError

    def make_machine_store(self, files: SimulatedFileSystem, executor: IExecutor) -> IStateMachineStore:
        """See :meth:`StateMachineStoreCrashContract.make_machine_store`."""
        raise NotImplementedError

    def initialized_disk(self) -> SimulatedFileSystem:
        """Return a disk on which both stores were opened and closed.

        :meta private:
        """
        files = SimulatedFileSystem()
        log = self.make_log(files, GatedExecutor())
        store = self.make_machine_store(files, GatedExecutor())
        outcome(log.open())
        outcome(store.open())
        outcome(log.close())
        outcome(store.close())
        return files.crash("all")

    def subject(self) -> CrashSubject:
        """Return the subject that opens both stores and checks their content.

        :meta private:
        """
        return NodeSubject(self.make_log, self.make_machine_store)

    def node_script(self, name: str) -> tuple[CrashSubject, Workload]:
        """Return the subject and the workload of a script.

        :meta private:
        """
        return self.subject(), node_workload(self.make_log, self.make_machine_store, NODE_SCRIPTS[name]())

    def test_recovers_from_crash_during_snapshot_and_purge(self) -> None:
        """The log never begins after the end of the newest snapshot."""
        self.crash(*self.node_script("snapshots"), self.initialized_disk(), "snapshots")

    def test_recovers_from_crash_during_snapshot_installation(self) -> None:
        """If the power fails before the log is reset to a received snapshot, the next start resets it."""
        self.crash(*self.node_script("install"), self.initialized_disk(), "install")

    def test_recovers_from_crash_while_taking_and_installing_snapshots(self) -> None:
        """The power fails while the node takes and receives snapshots in turn, with restarts in between."""
        self.crash(*self.node_script("both"), self.initialized_disk(), "both")

    def test_recovers_from_failure_of_any_file_operation(self) -> None:
        """Log and snapshot are consistent after the failure of any operation."""
        self.fail_each(*self.node_script("short"), self.initialized_disk(), "short")
