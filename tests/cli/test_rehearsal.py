"""``check``, ``--check`` and the replay rehearse the pending migration of a state machine."""

from __future__ import annotations

import io
import os
import subprocess
import sys
from contextlib import redirect_stderr
from unittest.mock import patch

import pytest

import zlayer_consensus as zc
from tests.kits.applications import registry_1 as old
from tests.kits.applications import registry_2 as new
from tests.kits.applications import second_process
from tests.kits.system import child_environment
from zlayer_consensus.errors import ApplyFailed

from ._helpers import CheckTestCase

GOOD, FAILING, UNSAVABLE = (f"{new.__name__}:{name}" for name in ("application", "failing", "unsavable"))
REHEARSED = r"the migration to version 2 was rehearsed: it blocks each member for about \d+\.\d s"
FAILED = r"(?s)Traceback.*in fail\n.*the migration to version 2 fails: KeyError: 'anna'"


class RehearsalTests(CheckTestCase):
    def setUp(self) -> None:
        """Only the log has a record; the snapshot has none."""
        super().setUp()
        self.start(old.application, snapshot_policy="never")
        self.snapshot()
        self.cluster.result(self.node.propose(old.Allocate("anna")))

    @pytest.mark.slow
    def test_check_prints_the_time_or_the_traceback(self) -> None:
        backup = self.backup()
        self.assertRegex(self.run_program("check", GOOD, backup).stdout, REHEARSED)
        self.assertRegex(self.run_program("check", FAILING, backup, exit_code=9).stderr, FAILED)
        unsavable = self.run_program("check", UNSAVABLE, backup, exit_code=9)
        self.assertRegex(unsavable.stderr, "saving the result of the migration to version 2 fails: state.free")

    @pytest.mark.slow
    def test_check_finds_a_migration_that_iterates_over_a_set_even_if_the_environment_fixes_the_hash_seed(self) -> None:
        backup = str(self.backup())
        command = [sys.executable, "-m", "zlayer_consensus.cli", "check", f"{new.__name__}:unordered", backup]
        environment = {**child_environment(), "PYTHONHASHSEED": "1"}
        found = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
        self.assertEqual((found.returncode, found.stdout), (9, ""), found.stderr)
        self.assertRegex(found.stderr, "different hash seeds have different states.*iterates over a set")

    @pytest.mark.slow
    def test_check_accepts_a_set_in_the_migrated_state_and_shows_only_what_the_first_process_prints(self) -> None:
        found = self.run_program("check", f"{second_process.__name__}:with_set", self.backup())
        self.assertIn("can use the data", found.stdout)
        self.assertEqual(found.output.count("migrating"), 1)

    @pytest.mark.slow
    def test_check_prints_the_traceback_of_a_migration_that_fails_only_in_the_second_process(self) -> None:
        self.enterContext(patch.dict(os.environ, {second_process.FIRST_PROCESS: str(os.getpid())}))
        found = self.run_program("check", f"{second_process.__name__}:failing", self.backup(), exit_code=9)
        self.assertRegex(found.stderr, r"(?s)Traceback.*in _fail\n.*in a second process.*KeyError: 'only here'")

    @pytest.mark.slow
    def test_check_gives_no_verdict_if_the_second_process_is_killed(self) -> None:
        self.enterContext(patch.dict(os.environ, {second_process.FIRST_PROCESS: str(os.getpid())}))
        found = self.run_program("check", f"{second_process.__name__}:dying", self.backup(), exit_code=1)
        self.assertRegex(found.stdout, "warning .* not compared .* ended by signal 9: last words")
        self.assertNotIn("can use", found.stdout)

    def check_in_directory(self, source: str, **variables: str) -> subprocess.CompletedProcess[str]:
        """Run ``check`` on a module in the current directory, which has this code beside the good application."""
        (self.root / "shop.py").write_text(f"from {new.__name__} import application\n{source}")
        # With -P, the current directory is not in the path from the start, as with the installed program.
        command = [sys.executable, "-P", "-m", "zlayer_consensus.cli", "check", "shop:application", str(self.backup())]
        environment = child_environment() | variables
        return subprocess.run(
            command, cwd=self.root, env=environment, capture_output=True, text=True, check=False, timeout=60
        )

    @pytest.mark.slow
    def test_second_process_starts_as_the_first_did_before_it_imported_the_application(self) -> None:
        (self.root / "work").mkdir()
        (self.root / "token.py").write_text("")  # it must not hide the module of the standard library
        found = self.check_in_directory("import os\nos.chdir('work')\nos.environ.pop('SECRET')", SECRET="1")
        self.assertEqual(found.returncode, 0, found.stdout + found.stderr)

    @pytest.mark.slow
    def test_check_does_not_wait_for_a_program_that_the_second_process_has_started(self) -> None:
        # The program inherits standard error, and ends after the first process.
        source = (
            "import os, subprocess\n"
            f"if os.getppid() != {os.getpid()}:\n"
            "    subprocess.Popen(f'while kill -0 {os.getppid()}; do sleep 0.1; done', shell=True)\n"
        )
        found = self.check_in_directory(source)
        self.assertEqual(found.returncode, 0, found.stdout + found.stderr)

    @pytest.mark.slow
    def test_check_of_a_node_prints_the_time_or_the_traceback(self) -> None:
        code, output = self.check_node(GOOD)
        self.assertEqual(code, 0)
        self.assertRegex(output, REHEARSED)
        with redirect_stderr(io.StringIO()) as traceback:
            code, output = self.check_node(FAILING)
        self.assertEqual(code, 9)
        self.assertRegex(traceback.getvalue() + output, FAILED)

    def test_replay_prints_the_time_or_the_traceback(self) -> None:
        self.assertRegex(self.run_log("replay", self.data, "--application", GOOD).output, REHEARSED)
        self.assertRegex(self.run_log("replay", self.data, "--application", FAILING, exit_code=9).stderr, FAILED)
        self.run_log("replay", self.data, "--application", FAILING, "--before", self.node.metrics().last_applied + 1)

    def test_replay_prints_the_state_of_the_last_entry_unless_it_is_asked_for_the_migrated_one(self) -> None:
        command = ("replay", self.data, "--application", GOOD, "--state")
        self.assertIn("state.owners['ip1'] = 'anna'", self.run_log(*command).stdout)
        migrated = self.run_log(*command, "--migrated").stdout
        self.assertIn("state.leases['ip1'].holder = 'anna'", migrated)
        self.assertNotIn("owners", migrated)
        self.run_log(*command[:-1], "--migrated", exit_code=2)

    def test_replay_in_python_migrates_only_if_it_is_asked_to(self) -> None:
        self.assertEqual(zc.replay(new.failing, self.data).owners, {"ip1": "anna"})
        self.assertEqual(zc.replay(new.application, self.data, migrated=True).leases["ip1"].holder, "anna")
        error = self.assertRaises(ApplyFailed, zc.replay, new.failing, self.data, migrated=True)
        self.assertIsInstance(error.__cause__, KeyError)

    @pytest.mark.slow
    def test_replay_finds_a_migration_that_fails_at_the_rise_and_rehearses_nothing_after_it(self) -> None:
        self.cluster.stop(1)
        self.cluster.application = new.application
        node = self.cluster.make(1)
        self.cluster.until(lambda: node.metrics().applied_version == 2)
        failed = self.run_log("replay", self.data, "--application", FAILING, exit_code=9)
        self.assertIn("the change to application version 2: KeyError", failed.stderr)
        self.assertNotIn("rehearsed", self.run_log("replay", self.data, "--application", GOOD).output)
        self.assertIsInstance(zc.replay(new.application, self.data, migrated=True), new.State)

    @pytest.mark.slow
    def test_failing_migration_does_not_prevent_a_restore(self) -> None:
        arguments = ("--out", self.root / "new", "--member", "1=a:1,a:2", "--yes", "--application", FAILING)
        self.run_program("restore", self.backup(), *arguments)

    def test_check_refuses_a_backup_that_needs_the_deleted_copy(self) -> None:
        refused = self.run_program("check", f"{new.__name__}:without_copy", self.backup(), exit_code=15)
        self.assertIn("needs the code of version 1", refused.stderr)
