"""
Processes that write to real files and are killed with SIGKILL.

``python -m tests.acceptance.kill_writer`` kills more.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import tempfile

import pytest
from twisted.trial.unittest import SynchronousTestCase

from tests.kits.storage.crashes import make_log
from tests.kits.storage.kills import NodeKiller, StoreKiller
from tests.kits.storage.real_disk import RealDisk
from zlayer_consensus.testing.crashes import CrashViolation
from zlayer_consensus.testing.crashes._logs import LogContent, LogSubject

from .. import ROOT


@pytest.mark.slow
class KillTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.directory = tempfile.mkdtemp()
        self.addCleanup(shutil.rmtree, self.directory)

    def test_killed_processes_lose_no_acknowledged_writes(self) -> None:
        """Stores and a node are killed while they append, truncate, purge, handle snapshots or start.

        The node restarts on the same directory each time (J-80, J-81, J-82, J-83, J-84, J-88, J-91, J-101, S-15, S-17,
        S-24, S-26).
        """
        # This process may have a reactor and must not fork, so the test runs in a subprocess.
        done = subprocess.run(
            [
                sys.executable,
                "-m",
                "tests.acceptance.kill_writer",
                "--rounds",
                "12",
                "--directory",
                self.directory,
            ],
            cwd=ROOT,
            env={**os.environ, "PYTHONPATH": str(ROOT)},
            capture_output=True,
            text=True,
            timeout=600,
            check=False,
        )
        self.assertEqual(0, done.returncode, done.stdout + done.stderr)
        self.assertIn("12 rounds", done.stdout)
        self.assertIn("12 nodes killed", done.stdout)
        self.assertEqual([], os.listdir(self.directory))

    def test_checks_run_after_a_kill_detect_lost_or_unexpected_data(self) -> None:
        """The checks reject a log that the workload cannot have written, and a node with missing or wrong commands."""
        disk = RealDisk.make(self.directory)
        self.addCleanup(disk.die)
        subject = LogSubject(make_log)
        found = subject.recover(disk)
        disk.die()
        stores = StoreKiller(self.directory, 1)
        stores._check(subject, disk, [LogContent(), found], "nothing was written")
        with self.assertRaises(CrashViolation):
            stores._check(subject, disk, [LogContent()], "one entry was written by the earlier recovery")
        node = NodeKiller(self.directory, 1)
        node._check({"count": 0, "hash": ""})
        node._last_acknowledged = 1
        with self.assertRaises(CrashViolation):
            node._check({"count": 0, "hash": ""})
        with self.assertRaises(CrashViolation):
            node._check({"count": 1, "hash": "00"})
