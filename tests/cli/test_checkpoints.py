"""The commands that read saved data, with a machine that has checkpoints."""

from __future__ import annotations

import zlayer_consensus as zc
from tests.kits.applications import kept_journals
from tests.kits.applications.journals import Write
from tests.kits.cli import fingerprint
from tests.kits.simulated_nodes.node_cluster import log_lines
from tests.kits.simulated_nodes.real_files import RealFilesCluster
from zlayer_consensus.node._state_machine import _offline

from ._helpers import CheckTestCase

NAME = f"{kept_journals.__name__}:application"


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
        self.patch(_offline, "CHECKPOINT_BYTES", 2000)
        self.run_program("check", NAME, backup)
        self.run_program("log", "replay", self.data, "--application", NAME)
        self.assertEqual(self.check_node(NAME)[0], 0)
        self.assertEqual(commits, [(2, b""), (4, b""), (5, b"")] * 3)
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
