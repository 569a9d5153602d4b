"""The commands that read saved data, with a machine that has checkpoints."""

from __future__ import annotations

from zope.interface import implementer

import zlayer_consensus as zc
from tests.kits.applications import kept_journals
from tests.kits.applications.journals import Write, release
from tests.kits.cli import fingerprint
from tests.kits.simulated_nodes.node_cluster import log_lines
from tests.kits.simulated_nodes.real_files import RealFilesCluster
from zlayer_consensus.errors import ApplyFailed, DomainError
from zlayer_consensus.node._snapshots._checkpoint_record import IN_DOUBT
from zlayer_consensus.node._state_machine import _offline_transaction
from zlayer_consensus.storage import IStateVersions

from ._helpers import CheckTestCase

NAME = f"{kept_journals.__name__}:application"


@implementer(IStateVersions)
class RollsBackItsMigration(kept_journals.KeptJournal):
    def on_version(self, context):
        if context.version > 1:
            self.db.rollback()


class CommitsBetweenWrites(kept_journals.RollsBackRefusals):
    """Its own commit takes the record away, so only the connection shows that the next command begins a transaction."""

    def apply(self, command, context):
        number = super().apply(command, context)
        if command.key == "d":
            self.db.commit()
        return number


rolls_back = release(kept_journals.RollsBackRefusals)
rolls_back_its_migration = release(RollsBackItsMigration, 2)
commits_between_writes = release(CommitsBetweenWrites)


class CheckpointTests(CheckTestCase):
    def setUp(self) -> None:
        super().setUp()
        self.start(kept_journals.application, snapshot_policy="never")
        for key in "abcde":
            self.cluster.result(self.node.propose(Write(key, pad="x" * 1000)))

    def test_checks_and_replay_commit_by_size_in_a_directory_of_their_own(self) -> None:
        backup = self.backup()
        before = fingerprint(self.data / "work")
        commits = []
        original = kept_journals.KeptJournal.checkpoint

        def checkpoint(machine: kept_journals.KeptJournal, record: bytes) -> None:
            commits.append((machine.count, record))
            original(machine, record)

        self.patch(kept_journals.KeptJournal, "checkpoint", checkpoint)
        self.patch(_offline_transaction, "CHECKPOINT_BYTES", 2000)
        self.run_program("check", NAME, backup)
        self.run_program("log", "replay", self.data, "--application", NAME)
        self.assertEqual(self.check_node(NAME)[0], 0)
        self.assertEqual(commits, [(count, IN_DOUBT) for count in (0, 2, 4, 5)] * 3)
        self.assertEqual(fingerprint(self.data / "work"), before)

    def test_checks_and_replay_fail_for_what_a_node_could_not_commit(self) -> None:
        rise = f"{kept_journals.__name__}:defers_in_the_rise"
        self.assertIn("FOREIGN KEY", self.run_program("check", rise, self.backup(), exit_code=9).output)

        self.cluster.result(self.cluster.make(1).propose(Write("orphan")))
        self.cluster.run(0.5)
        name = f"{kept_journals.__name__}:defers"
        replay = self.run_program("log", "replay", self.data, "--application", name, exit_code=9)
        self.assertIn("FOREIGN KEY", replay.output)
        self.assertIn("FOREIGN KEY", self.check_node(name)[1])

    def refuse(self) -> int:
        """Propose a command that is refused, and return the index of its entry."""
        self.assertRaises(DomainError, self.cluster.result, self.node.propose(Write("refused")))
        return self.node.metrics().last_applied

    def assert_all_notice_a_rollback(self, name: str, index: int) -> None:
        expected = f"fails at entry {index}, .*the machine has rolled back"
        self.assertRegex(self.run_program("check", name, self.backup(), exit_code=9).output, expected)
        replay = self.run_program("log", "replay", self.data, "--application", name, exit_code=9)
        self.assertRegex(replay.output, expected)

    def test_check_and_replay_notice_a_rollback(self) -> None:
        index = self.refuse()
        self.cluster.result(self.node.propose(Write("f")))
        self.assert_all_notice_a_rollback(f"{__name__}:rolls_back", index)
        with self.assertRaisesRegex(ApplyFailed, "has rolled back"):
            zc.replay(rolls_back, self.data, lambda journal: journal.keys())

    def test_check_and_replay_notice_a_rollback_after_the_machines_own_commit(self) -> None:
        self.cluster.result(self.node.propose(Write("f")))
        self.assert_all_notice_a_rollback(f"{__name__}:commits_between_writes", self.refuse())

    def test_replay_notices_a_rollback_in_the_first_entry_after_a_snapshot(self) -> None:
        self.cluster.result(self.node.snapshot())
        index = self.refuse()
        with self.assertRaisesRegex(ApplyFailed, f"entry {index} .*has rolled back"):
            zc.replay(rolls_back, self.data, lambda journal: journal.keys())

    def test_check_notices_a_rollback_in_a_pending_on_version(self) -> None:
        result = self.run_program("check", f"{__name__}:rolls_back_its_migration", self.backup(), exit_code=9)
        self.assertRegex(result.output, "the migration to version 2 fails: .*has rolled back")

    def test_replay_accepts_savepoints_and_the_commits_that_a_node_accepts(self) -> None:
        self.refuse()
        self.cluster.result(self.node.propose(Write("f")))
        for machine in (kept_journals.UsesSavepoints, kept_journals.CommitsRightly, kept_journals.CommitsInApply):
            self.assertEqual(zc.replay(release(machine), self.data, lambda journal: journal.keys()), [*"abcdef"])

    def test_function_of_replay_can_take_a_snapshot(self) -> None:
        self.cluster.stop(1)
        chunks = zc.replay(kept_journals.application, self.data, lambda journal: list(journal.snapshot(1)))
        self.assertEqual(len(chunks), 7)  # the format, the head, and five rows

    def test_restored_cluster_does_not_use_the_files_of_the_former_one_and_then_resumes(self) -> None:
        root = self.root / "new"
        options = "--member", "1=node1:7000,client1:8000", "--yes", "--application", NAME
        self.run_program("restore", self.backup(), "--out", root, *options)
        restored = self.root / "restored"
        restored.mkdir()
        [identity] = root.rglob("identity")
        identity.parent.rename(restored / "node-1")
        (self.data / "work").rename(restored / "node-1" / "work")

        lines = log_lines(self)
        cluster = RealFilesCluster(self, restored, kept_journals.application)
        for expected in ("its checkpoint is of another member", "resumes from its checkpoint"):
            keys = cluster.result(cluster.make(1).read_state(lambda journal: journal.keys()))
            self.assertEqual(keys, [*"abcde", "new cluster"])
            self.assertIn(expected, "\n".join(lines))
            cluster.stop(1)
