"""Tests for ``zconsensus backup`` and ``restore`` against a stub HTTP server."""

from __future__ import annotations

import fcntl
import json
import os
import ssl
import subprocess
import sys
from http.server import BaseHTTPRequestHandler
from pathlib import Path
from typing import Any, ClassVar
from unittest import mock

import pytest
from click.testing import Result

from tests.kits.cli import CliTestCase
from tests.kits.storage.backups import Parts, real_snapshot
from zlayer_consensus._encoding import cbor
from zlayer_consensus.storage._snapshots.format import frame
from zlayer_consensus.tls import CertificateAuthority


class StubHandler(BaseHTTPRequestHandler):
    """Sends the response that the test has chosen."""

    status: ClassVar[int] = 200
    body: ClassVar[bytes] = b""
    announced: ClassVar[int] = 0
    paths: ClassVar[list[str]] = []

    def do_GET(self) -> None:
        if self.path.endswith("/v1/status"):
            status = json.dumps({"cluster_id": "c" * 32}).encode()
            self.wfile.write(
                b"HTTP/1.0 200 OK\r\nConnection: close\r\nContent-Length: %d\r\n\r\n%b" % (len(status), status)
            )
            return
        StubHandler.paths.append(self.path)
        self.send_response(self.status)
        self.send_header("Content-Length", str(self.announced))
        self.send_header(*(("X-ZLayer-Progress", "yes") if self.body.startswith(b"node") else ("X-ZLayer-Index", "70")))
        self.end_headers()
        self.wfile.write(self.body)

    def log_message(self, *_args: Any) -> None:
        pass


class BackupCommandTests(CliTestCase):
    def setUp(self) -> None:
        super().setUp()
        self.url = self.serve(StubHandler)
        self.path = self.root / "state.backup"
        self.good = real_snapshot().file()
        self.respond_with(self.good)

    def respond_with(self, body: bytes, status: int = 200, announced: int | None = None) -> None:
        StubHandler.status, StubHandler.body, StubHandler.paths = status, body, []
        StubHandler.announced = len(body) if announced is None else announced

    def back_up(self, *options: object, exit_code: int = 0, url: str = "") -> Result:
        return self.run_program("backup", "--endpoints", url or self.url, *options, self.path, exit_code=exit_code)

    def test_complete_backup_is_saved_with_private_permissions(self) -> None:
        text = self.back_up().stdout
        self.assertIn("as of entry 70 (term 4)", text)
        self.assertIn("voters 1,2,3", text)
        self.assertEqual(self.good, self.path.read_bytes())
        self.assertEqual(0o600, os.stat(self.path).st_mode & 0o777)
        self.assertEqual(["/v1/backup"], StubHandler.paths)
        self.assertIn("whole", self.run_program("backup", "--verify", self.path).stdout)
        self.assertEqual(["state.backup"], os.listdir(self.root))

    def test_progress_of_the_snapshot_is_shown_every_few_seconds(self) -> None:
        self.respond_with(b'node 1 copies\nnode 1 checks\n{"index":70,"bytes":%d}\n%b' % (len(self.good), self.good))
        self.assertEqual(self.back_up("--timeout", 3600).stderr, "note: node 1 copies\n")
        self.assertEqual(self.good, self.path.read_bytes())

    def test_response_with_progress_fails_if_it_is_shorter_than_announced(self) -> None:
        self.respond_with(b'node 1 copies\n{"index":70,"bytes":%d}\n%b' % (len(self.good), self.good[:-1]))
        self.assert_fails("has ended early")

    def test_backup_to_standard_output_prints_messages_to_standard_error_and_creates_no_file(self) -> None:
        for form, text in (((), "as of entry 70"), (("--json",), '"index":70')):
            found = self.run_program("backup", "--endpoints", self.url, "-", *form)
            self.assertEqual(self.good, found.stdout_bytes)
            self.assertIn(text, found.stderr)
        self.respond_with(self.good[:-1] + b"x")
        self.assertIn(
            "checksum of the file", self.run_program("backup", "--endpoints", self.url, "-", exit_code=5).stderr
        )
        self.assertEqual(([], False), (os.listdir(self.root), os.path.exists("-")))

    @pytest.mark.slow
    def test_backup_is_not_written_to_a_terminal(self) -> None:
        terminal, secondary = os.openpty()
        self.addCleanup(os.close, terminal)
        command = [sys.executable, "-m", "zlayer_consensus.cli", "backup", "--endpoints", self.url, "-"]
        with open(secondary, "wb") as output:
            shown = subprocess.run(command, stdout=output, stderr=subprocess.PIPE, check=False, timeout=60)
        self.assertEqual(2, shown.returncode, shown.stderr)
        self.assertIn(b"standard output is a terminal", shown.stderr)
        self.assertEqual([], StubHandler.paths)

    def test_control_characters_of_the_path_are_escaped(self) -> None:
        self.path = self.root / "a\x07b"
        self.assertIn("a\\x07b", self.back_up().stdout)
        self.path.write_bytes(self.good[:-1])
        self.assertNotIn("\x07", self.run_program("backup", "--verify", self.path, exit_code=5).output)

    def test_verify_reads_a_backup_from_standard_input(self) -> None:
        for data, exit_code, text in ((self.good, 0, "whole"), (self.good[:-1], 5, "ends too early")):
            found = self.run_program("backup", "--verify", "-", input=data, exit_code=exit_code)
            self.assertIn(text, found.output)

    @pytest.mark.slow
    def test_stale_backup_is_labelled_as_the_state_of_one_member(self) -> None:
        self.respond_with(real_snapshot().file(stale_of=2))
        notice = "this is the state of node 2 alone, taken without a leader: the newest writes may be missing"
        self.assertIn(notice, self.run_program("backup", "--endpoints", self.url, "--stale", self.path).stdout)
        self.assertEqual(["/v1/backup?stale=yes"], StubHandler.paths)
        self.assertIn(notice, self.run_program("backup", "--verify", self.path).stdout)
        self.assertEqual(2, json.loads(self.run_program("backup", "--verify", self.path, "--json").stdout)["stale_of"])
        arguments = ("restore", self.path, "--out", self.root / "new", "--member", "1=a:7001,a:8001", "--yes")
        self.assertIn("lost      any writes after entry 70", self.run_program(*arguments).stdout)

    def test_dash_as_path_is_refused_where_stdin_or_stdout_is_unsupported(self) -> None:
        self.path.write_bytes(self.good)
        for arguments in (
            ("restore", "-", "--out", "new", "--member", "1=a:7001,a:8001"),
            ("restore", self.path, "--out", "-", "--member", "1=a:7001,a:8001"),
            ("backup", "--directory", "-", "file"),
            ("log", "dump", "-"),
        ):
            found = self.run_program(*arguments, exit_code=2)
            self.assertIn("for a file of that name, use ./-", found.output, arguments)

    def test_endpoint_may_have_a_path_prefix(self) -> None:
        self.back_up(url=f"{self.url}/node/")
        self.assertEqual(["/node/v1/backup"], StubHandler.paths)

    def assert_fails(self, text: str, url: str = "", exit_code: int = 14) -> None:
        self.assertIn(text, self.back_up(exit_code=exit_code, url=url).output)
        self.assertEqual([], os.listdir(self.root))

    @pytest.mark.slow
    def test_failed_download_gives_its_reason_and_leaves_no_file(self) -> None:
        self.respond_with(self.good[:-40], announced=len(self.good))
        self.assert_fails("no reply from")
        self.respond_with(self.good[:-1] + b"x")
        self.assert_fails("checksum of the file", exit_code=5)
        self.respond_with(b"<html>")
        self.assert_fails("does not begin like a backup", exit_code=5)
        self.respond_with(b'{"code": "overloaded", "message": "too many", "attributes": {}}', 429)
        self.assert_fails("too many")
        self.respond_with(b'{"code": "no_leader", "message": "none is known", "attributes": {}}', 503)
        self.assert_fails("without a leader, --stale saves the state of one member")
        self.respond_with(b'{"code": "unauthorized", "message": "needs a token", "attributes": {}}', 401)
        self.assert_fails("name the file with your token in --token-file")
        self.respond_with(b"gone", 502)
        self.assert_fails("502")
        self.respond_with(b"[" * 60_000, 500)
        self.assert_fails("500")
        self.assert_fails("refused", url="http://127.0.0.1:1")

    @pytest.mark.slow
    def test_backup_over_tls_needs_the_ca_and_a_client_certificate(self) -> None:
        issued = self.mktemp()
        CertificateAuthority(issued).issue({"node-1": []}, ["alice"])
        node, alice, authority = f"{issued}/node-1", f"{issued}/alice", f"{issued}/alice/authority.pem"
        tls = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH, cafile=authority)
        tls.load_cert_chain(f"{node}/certificate.pem", f"{node}/key.pem")
        tls.verify_mode = ssl.CERT_REQUIRED
        url = self.serve(StubHandler, tls)
        identity = ("--certificate", f"{alice}/certificate.pem", "--key", f"{alice}/key.pem")
        self.assertIn("CA of the nodes' certificates in --authority", self.back_up(exit_code=14, url=url).output)
        self.assertIn("needs a key", self.back_up(*identity[:2], exit_code=2, url=url).output)
        self.assertIn("no certificate", self.back_up("--authority", f"{alice}/key.pem", exit_code=2, url=url).output)
        self.back_up("--authority", authority, *identity, url=url)
        self.assertEqual(self.good, self.path.read_bytes())

    def test_existing_file_is_not_overwritten(self) -> None:
        self.path.write_text("precious")
        self.assertIn("exists already", self.back_up(exit_code=2).output)
        self.assertEqual("precious", self.path.read_text())
        self.assertEqual([], StubHandler.paths)

    @pytest.mark.slow
    def test_invalid_arguments_exit_with_2(self) -> None:
        for url in ("127.0.0.1", "ftp://a", "http://a:b", "http://", "http://[::1", "http://a b", "http://\u00e9"):
            self.back_up(exit_code=2, url=url)
        for url in ("http://a:1/?x", "http://a\n:1"):
            self.back_up(exit_code=2, url=url)
        for timeout in ("0", "nan", "inf", "1e300"):
            self.run_program("backup", "--endpoints", self.url, "--timeout", timeout, self.path, exit_code=2)
        self.run_program("backup", "--endpoints", self.url, "", exit_code=2)
        self.run_program("backup", "--verify", "--stale", self.path, exit_code=2)
        self.run_program("backup", "--verify", self.path, exit_code=2)

    def test_password_in_the_url_is_refused_and_not_shown(self) -> None:
        found = self.back_up(exit_code=2, url=self.url.replace("//", "//me:secret@"))
        self.assertNotIn("secret", found.output)

    def test_malformed_http_response_fails_the_backup_with_a_message_and_leaves_no_file(self) -> None:
        StubHandler.announced = "many"  # type: ignore[assignment]
        self.assert_fails("many")

    @pytest.mark.slow
    def test_backup_replaces_the_temporary_file_left_by_an_interrupted_backup(self) -> None:
        for left in (b"", self.good[:5], self.good + b"x"):
            Path(f"{self.path}.tmp").write_bytes(left)
            self.back_up()
            self.assertEqual(self.good, self.path.read_bytes())
            self.assertEqual(["state.backup"], os.listdir(self.root))
            self.path.unlink()

    def test_backup_does_not_write_into_an_existing_temporary_file(self) -> None:
        """An attacker may have created the file with loose permissions, and may hold it open."""
        prepared = Path(f"{self.path}.tmp")
        with prepared.open("w+b") as spy:
            prepared.chmod(0o666)
            self.back_up()
            self.assertEqual(b"", spy.read())
        self.assertEqual((self.good, 0o600), (self.path.read_bytes(), os.stat(self.path).st_mode & 0o777))

    def test_pipe_or_symlink_in_place_of_the_temporary_file_is_refused(self) -> None:
        prepared = Path(f"{self.path}.tmp")
        for make in (os.mkfifo, lambda path: os.symlink("nowhere", path)):
            make(prepared)
            self.assertIn("is not an unfinished backup", self.back_up(exit_code=2).output)
            prepared.unlink()

    def test_unrelated_file_with_the_temporary_name_is_not_overwritten(self) -> None:
        precious = Path(f"{self.path}.tmp")
        precious.write_text("precious")
        self.assertIn("is not an unfinished backup", self.back_up(exit_code=2).output)
        self.assertEqual("precious", precious.read_text())

    def test_concurrent_backup_to_the_same_file_is_refused(self) -> None:
        """A backup is refused while another one is writing the temporary file, or has just renamed it."""
        temporary = f"{self.path}.tmp"
        with open(temporary, "wb") as other:
            fcntl.flock(other, fcntl.LOCK_EX)
            other.write(b"half of it")
            other.flush()
            self.assertIn("another backup", self.back_up(exit_code=2).output)
            self.assertEqual(b"half of it", Path(temporary).read_bytes())
        opened = os.open

        def late(path: str, *arguments: Any, **options: Any) -> int:
            fd = opened(path, *arguments, **options)
            if path == temporary:
                os.rename(temporary, self.path)
            return fd

        with mock.patch("os.open", late):
            self.assertIn("another backup", self.back_up(exit_code=2).output)
        self.assertEqual(b"half of it", self.path.read_bytes())

    def test_control_characters_in_a_backup_are_not_printed(self) -> None:
        """A crafted backup must not control the operator's terminal (A-34)."""
        self.path.write_bytes(Parts(frame(b"keys"), application="\x1b[2m").file("\x1b[1m"))
        self.assertNotIn("\x1b", self.run_program("backup", "--verify", self.path).output)

    def test_verify_reports_a_truncated_backup_as_damaged(self) -> None:
        self.path.write_bytes(self.good[:-1])
        found = self.run_program("backup", "--verify", self.path, "--json", exit_code=5)
        self.assertEqual("rot", json.loads(found.stdout)["verdict"])


class RestoreCommandTests(CliTestCase):
    def setUp(self) -> None:
        super().setUp()
        self.path = self.root / "state.backup"
        self.path.write_bytes(real_snapshot().file())
        self.out = self.root / "new"

    def restore(self, *arguments: str, exit_code: int = 0) -> Result:
        return self.run_program("restore", self.path, "--out", self.out, "--yes", *arguments, exit_code=exit_code)

    @pytest.mark.slow
    def test_restore_creates_a_data_directory_for_each_member(self) -> None:
        self.restore("--member", "1=a:7001,a:8001", "--member", "4=b:7001,b:8001")
        for node_id in (1, 4):
            directory = self.out / f"node-{node_id}"
            self.assertEqual("clean", self.lines("verify", directory)[-1]["verdict"])
            [snapshot] = self.of_kind("snapshot", "stat", directory)
            self.assertEqual(70, snapshot["index"])
            self.assertEqual([1, 4], snapshot["membership"]["voters"])
        self.assertEqual(["node-1", "node-4"], sorted(os.listdir(self.out)))

    @pytest.mark.slow
    def test_first_entry_of_restored_log_has_the_time_of_the_restore(self) -> None:
        with mock.patch("time.time", lambda: 1_800_000_000.5):
            self.assertNotIn("clock", self.restore("--member", "1=a:7001,a:8001").output)
        [entry] = self.of_kind("entry", "dump", self.out / "node-1")
        self.assertEqual((1_800_000_000_500, "63" * 16), (entry["time_ms"], entry["restore"]["old_cluster"]))
        self.assertIn("RESTORE from a backup", self.run_program("log", "dump", self.out / "node-1").stdout)

    def test_restore_warns_if_the_clock_is_earlier_than_the_time_of_the_backup(self) -> None:
        """With such a clock, the new cluster could reissue revisions of the old one."""
        with mock.patch("time.time", lambda: 1_600_000_000.0):
            self.assertIn("clock is behind", self.restore("--member", "1=a:7001,a:8001").output)

    def test_restore_can_give_the_cluster_another_name(self) -> None:
        self.restore("--member", "1=a:7001,a:8001", "--cluster-name", "another")
        origin = cbor.loads(_identity_of(self.out / "node-1")["origin"])
        self.assertEqual(["another", [[1, "a:7001", "a:8001", "node-1"]]], origin)

    def test_members_need_no_client_address(self) -> None:
        self.restore("--member", "1=a:7001", "--member", "2=b:7001,,beta", "--member", "3=c:7001,c:8001")
        _, members = cbor.loads(_identity_of(self.out / "node-1")["origin"])
        expected = [[1, "a:7001", "", "node-1"], [2, "b:7001", "", "beta"], [3, "c:7001", "c:8001", "node-3"]]
        self.assertEqual(expected, members)

    def test_invalid_cluster_name_is_refused(self) -> None:
        for name in ("", "a\nb", "\udcff", "\x7f"):
            self.restore("--member", "1=a:7001,a:8001", "--cluster-name", name, exit_code=2)
        self.assertFalse(self.out.exists())

    def test_empty_output_directory_name_is_refused(self) -> None:
        """An unset shell variable in ``--out`` must not make the restore write to the root directory."""
        self.run_program("restore", self.path, "--out", "", "--member", "1=a:1,a:2", exit_code=2)

    def test_invalid_members_are_refused(self) -> None:
        for members in (
            (),
            ("1",),
            ("0=a:1,a:2",),
            ("1=",),
            ("1=,a:2",),
            ("1=a:1,x",),
            ("1=a:1", "2=a:1"),
            ("1=a:1,a",),
            ("1=0.0.0.0:1,a:2",),
            ("1=a:1,a:1",),
            ("1=a:1,a:2", "1=b:1,b:2"),
            ("1=a:1,a:2", "2=a:1,b:2"),
            ("1=a:1,a:2,x", "2=b:1,b:2,x"),
            ("1=a:1,a:2,x y",),
            (f"{1 << 63}=a:1,a:2",),
        ):
            self.restore(*(f"--member={each}" for each in members), exit_code=2)
        self.assertFalse(self.out.exists())

    def test_existing_data_directory_is_not_overwritten(self) -> None:
        (self.out / "node-1").mkdir(parents=True)
        self.assertIn("exists already", self.restore("--member", "1=a:1,a:2", exit_code=6).output)

    def test_restore_names_the_application_that_the_nodes_must_run(self) -> None:
        self.path.write_bytes(Parts(frame(b"keys"), application="shop").file())
        self.assertIn("application  shop, version 1", self.run_program("backup", "--verify", self.path).output)
        restored = self.restore("--member", "1=a:7001,a:8001")
        self.assertIn("application of the old cluster, shop", restored.stderr)

    def test_verify_and_restore_refuse_a_malformed_backup_with_correct_checksums(self) -> None:
        for parts in ((b"junk" * 10,), (frame(b"a") + b"rest",), ()):
            self.path.write_bytes(Parts(*parts).file())
            self.run_program("backup", "--verify", self.path, exit_code=5)
            self.assertNotIn("Traceback", self.restore("--member", "1=a:7001,a:8001", exit_code=5).output)

    def test_restore_refuses_a_backup_that_changes_after_verification(self) -> None:
        """A backup can change during a restore, for example if it is still being copied to the machine."""
        good = Parts(frame(bytes(50_000))).file()
        for changed in (good[:-100], good[:-100] + b"x" * 100):
            self.path.write_bytes(good)

            def change(_files: object, _path: str, changed: bytes = changed) -> None:
                self.path.write_bytes(changed)

            with mock.patch("zlayer_consensus.storage.RealFileSystem.sync_dir", change):
                self.assertIn("has changed", self.restore("--member", "1=a:7001,a:8001", exit_code=5).output)

    def test_restore_of_a_damaged_backup_creates_nothing(self) -> None:
        self.path.write_bytes(Parts(b"x").file()[:-3])
        self.restore("--member", "1=a:1,a:2", exit_code=5)
        self.assertFalse(self.out.exists())


def _identity_of(directory: Path) -> dict[str, Any]:
    fields: dict[str, Any] = cbor.loads((directory / "identity").read_bytes()[20:])
    return fields
