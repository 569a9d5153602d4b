"""``check`` and ``twistd zconsensus --check`` run a pending ``on_version`` to its end."""

from __future__ import annotations

import signal
import subprocess
import sys

import pytest

from tests.kits.applications import library, rises
from tests.kits.system import child_environment

from ._helpers import CheckTestCase


def release(name: str) -> str:
    return f"{rises.__name__}:{name}"


class OnVersionTestCase(CheckTestCase):
    def setUp(self) -> None:
        super().setUp()
        self.start(library.tally)
        self.lend()


class OnVersionTests(OnVersionTestCase):
    def test_checks_pass_if_on_version_accepts_the_data(self) -> None:
        backup = self.backup()
        for name in ("refuses", "waits_for_timer"):
            self.assertIn("version 2 was rehearsed", self.run_program("check", release(name), backup).stdout)
            code, output = self.check_node(release(name))
            self.assertEqual((code, "version 2 was rehearsed" in output), (0, True))

    def test_checks_fail_if_on_version_fails_on_the_data_also_after_a_wait(self) -> None:
        self.lend()
        backup = self.backup()
        expected = "(?s)Traceback.*the migration to version 2 fails: LookupError: 2 loans"
        for name in ("refuses", "waits_for_timer"):
            self.assertRegex(self.run_program("check", release(name), backup, exit_code=9).stderr, expected)
            self.assertEqual(self.check_node(release(name))[0], 9)

    def test_restore_does_not_run_on_version(self) -> None:
        self.lend()
        options = "--out", self.root / "new", "--member", "1=a:1,a:2", "--yes", "--application", release("refuses")
        self.run_program("restore", self.backup(), *options)

    def test_checks_report_no_success_if_on_version_does_not_end_in_time(self) -> None:
        name = release("waits_for_ever")
        expected = "on_version has not ended within 0.01 s; to wait longer, raise --migration-timeout"
        found = self.run_program("check", name, self.backup(), "--migration-timeout", 0.01, exit_code=9)
        self.assertEqual((expected in found.stderr, "can use" in found.stdout), (True, False))
        code, output = self.check_node(name, "", "--migration-timeout", "0.01")
        self.assertEqual((code, expected in output, "is valid" in output), (9, True, False))

    def test_timeout_has_to_be_a_positive_number(self) -> None:
        backup = self.backup()
        for value in ("0", "nan", "soon"):
            self.run_program("check", release("refuses"), backup, "--migration-timeout", value, exit_code=2)
            self.assertEqual(self.check_node(release("refuses"), "", "--migration-timeout", value)[0], 2)


@pytest.mark.slow
class ThreadTests(OnVersionTestCase):
    def check(self, name: str, *options: str) -> tuple[int, str]:
        command = [sys.executable, "-m", "zlayer_consensus.cli", "check", release(name), str(self.backup()), *options]
        done = subprocess.run(
            command, capture_output=True, text=True, env=child_environment(), timeout=120, check=False
        )
        return done.returncode, done.stdout + done.stderr

    def test_check_waits_for_the_threads_of_on_version_and_of_the_digest(self) -> None:
        code, output = self.check("waits_for_thread")
        self.assertEqual((code, "version 2 was rehearsed" in output), (0, True), output)

    def test_check_compares_the_result_with_that_of_a_second_process(self) -> None:
        code, output = self.check("depends_on_process")
        self.assertEqual((code, "have different states after the migration" in output), (9, True), output)

    def test_check_exits_although_a_thread_hangs(self) -> None:
        code, output = self.check("hangs_in_thread", "--migration-timeout", "0.1")
        self.assertEqual((code, "has not ended within 0.1 s" in output), (9, True), output)

    def test_ctrl_c_ends_the_wait(self) -> None:
        self.addCleanup(signal.signal, signal.SIGINT, signal.signal(signal.SIGINT, signal.default_int_handler))
        code, output = self.check("is_interrupted")
        self.assertEqual((code, "has not ended" in output), (130, False), output)

    def test_ctrl_c_does_not_end_the_wait_of_a_background_job(self) -> None:
        self.addCleanup(signal.signal, signal.SIGINT, signal.signal(signal.SIGINT, signal.SIG_IGN))
        code, output = self.check("ends_after_interrupt")
        self.assertEqual((code, "version 2 was rehearsed" in output), (0, True), output)
