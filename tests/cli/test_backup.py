"""``zconsensus backup`` and ``restore`` against a server that answers as the test says; real nodes are elsewhere."""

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

from click.testing import Result

from tests.kits.backups import Parts, real_snapshot
from tests.kits.cli import CliTestCase
from zlayer_consensus._encoding import _cbor
from zlayer_consensus.storage.snapshots.format import frame
from zlayer_consensus.tls import CertificateAuthority


class Answer(BaseHTTPRequestHandler):
    """Gives the one answer that the test has chosen."""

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
        Answer.paths.append(self.path)
        self.send_response(self.status)
        self.send_header("Content-Length", str(self.announced))
        self.send_header("X-ZLayer-Index", "70")
        self.end_headers()
        self.wfile.write(self.body)

    def log_message(self, *_args: Any) -> None:
        pass


class BackupCommandTests(CliTestCase):
    def setUp(self) -> None:
        super().setUp()
        self.url = self.serve(Answer)
        self.path = self.root / "state.backup"
        self.good = real_snapshot().file()
        self.answer(self.good)

    def answer(self, body: bytes, status: int = 200, announced: int | None = None) -> None:
        Answer.status, Answer.body, Answer.paths = status, body, []
        Answer.announced = len(body) if announced is None else announced

    def take(self, *options: object, exit_code: int = 0, url: str = "") -> Result:
        return self.run_program("backup", "--endpoints", url or self.url, *options, self.path, exit_code=exit_code)

    def test_what_came_whole_is_kept(self) -> None:
        text = self.take().stdout
        self.assertIn("as of entry 70 (term 4)", text)
        self.assertIn("voters 1,2,3", text)
        self.assertEqual(self.good, self.path.read_bytes())
        self.assertEqual(0o600, os.stat(self.path).st_mode & 0o777)
        self.assertEqual(["/v1/backup"], Answer.paths)
        self.assertIn("whole", self.run_program("backup", "--verify", self.path).stdout)
        self.assertEqual(["state.backup"], os.listdir(self.root))

    def test_on_standard_output(self) -> None:
        """What is told goes to standard error, and no file is made."""
        for form, text in (((), "as of entry 70"), (("--json",), '"index":70')):
            found = self.run_program("backup", "--endpoints", self.url, "-", *form)
            self.assertEqual(self.good, found.stdout_bytes)
            self.assertIn(text, found.stderr)
        self.answer(self.good[:-1] + b"x")
        self.assertIn(
            "checksum of the file", self.run_program("backup", "--endpoints", self.url, "-", exit_code=5).stderr
        )
        self.assertEqual(([], False), (os.listdir(self.root), os.path.exists("-")))

    def test_no_terminal_gets_it(self) -> None:
        terminal, its_end = os.openpty()
        self.addCleanup(os.close, terminal)
        command = [sys.executable, "-m", "zlayer_consensus.cli", "backup", "--endpoints", self.url, "-"]
        with open(its_end, "wb") as output:
            shown = subprocess.run(command, stdout=output, stderr=subprocess.PIPE, check=False, timeout=60)
        self.assertEqual(2, shown.returncode, shown.stderr)
        self.assertIn(b"standard output is a terminal", shown.stderr)
        self.assertEqual([], Answer.paths)

    def test_from_standard_input(self) -> None:
        for data, exit_code, text in ((self.good, 0, "whole"), (self.good[:-1], 5, "ends too early")):
            found = self.run_program("backup", "--verify", "-", input=data, exit_code=exit_code)
            self.assertIn(text, found.output)

    def test_one_members_state_is_said_to_be_that(self) -> None:
        self.answer(real_snapshot().file(stale_of=2))
        said = "this is the state of node 2 alone, taken without a leader: the newest writes may be missing"
        self.assertIn(said, self.run_program("backup", "--endpoints", self.url, "--stale", self.path).stdout)
        self.assertEqual(["/v1/backup?consistency=stale"], Answer.paths)
        self.assertIn(said, self.run_program("backup", "--verify", self.path).stdout)
        self.assertEqual(2, json.loads(self.run_program("backup", "--verify", self.path, "--json").stdout)["stale_of"])
        arguments = ("restore", self.path, "--out", self.root / "new", "--member", "1=a:7001,a:8001", "--yes")
        self.assertIn("lost      any writes after entry 70", self.run_program(*arguments).stdout)

    def test_a_dash_is_no_file_name(self) -> None:
        """Nowhere: it is refused where a command cannot use standard input or output."""
        self.path.write_bytes(self.good)
        for arguments in (
            ("restore", "-", "--out", "new", "--member", "1=a:7001,a:8001"),
            ("restore", self.path, "--out", "-", "--member", "1=a:7001,a:8001"),
            ("backup", "--directory", "-", "file"),
            ("log", "dump", "-"),
        ):
            found = self.run_program(*arguments, exit_code=2)
            self.assertIn("for a file of that name, use ./-", found.output, arguments)

    def test_below_a_prefix(self) -> None:
        self.take(url=f"{self.url}/node/")
        self.assertEqual(["/node/v1/backup"], Answer.paths)

    def fails(self, text: str, url: str = "", exit_code: int = 14) -> None:
        self.assertIn(text, self.take(exit_code=exit_code, url=url).output)
        self.assertEqual([], os.listdir(self.root))

    def test_what_did_not_leaves_nothing_behind(self) -> None:
        self.answer(self.good[:-40], announced=len(self.good))
        self.fails("no reply from")
        self.answer(self.good[:-1] + b"x")
        self.fails("checksum of the file", exit_code=5)
        self.answer(b"<html>")
        self.fails("does not begin like a backup", exit_code=5)
        self.answer(b'{"code": "overloaded", "message": "too many", "attributes": {}}', 429)
        self.fails("too many")
        self.answer(b'{"code": "no_leader", "message": "none is known", "attributes": {}}', 503)
        self.fails("without a leader, --stale saves the state of one member")
        self.answer(b'{"code": "unauthorized", "message": "needs a token", "attributes": {}}', 401)
        self.fails("name the file with your token in --token-file")
        self.answer(b"gone", 502)
        self.fails("502")
        self.answer(b"[" * 60_000, 500)
        self.fails("500")
        self.fails("refused", url="http://127.0.0.1:1")

    def test_tls(self) -> None:
        """The node needs a certificate that the client trusts, and perhaps the client one, too."""
        issued = self.mktemp()
        CertificateAuthority(issued).issue({"node-1": []}, ["alice"])
        node, alice, authority = f"{issued}/node-1", f"{issued}/alice", f"{issued}/alice/authority.pem"
        tls = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH, cafile=authority)
        tls.load_cert_chain(f"{node}/certificate.pem", f"{node}/key.pem")
        tls.verify_mode = ssl.CERT_REQUIRED
        url = self.serve(Answer, tls)
        identity = ("--certificate", f"{alice}/certificate.pem", "--key", f"{alice}/key.pem")
        self.assertIn("CA of the nodes' certificates in --authority", self.take(exit_code=14, url=url).output)
        self.assertIn("needs a key", self.take(*identity[:2], exit_code=2, url=url).output)
        self.assertIn("no certificate", self.take("--authority", f"{alice}/key.pem", exit_code=2, url=url).output)
        self.take("--authority", authority, *identity, url=url)
        self.assertEqual(self.good, self.path.read_bytes())

    def test_a_file_that_is_there_is_left_alone(self) -> None:
        self.path.write_text("precious")
        self.assertIn("exists already", self.take(exit_code=2).output)
        self.assertEqual("precious", self.path.read_text())
        self.assertEqual([], Answer.paths)

    def test_wrong_usage(self) -> None:
        for url in ("127.0.0.1", "ftp://a", "http://a:b", "http://", "http://[::1", "http://a b", "http://\u00e9"):
            self.take(exit_code=2, url=url)
        for url in ("http://a:1/?x", "http://a\n:1"):
            self.take(exit_code=2, url=url)
        for timeout in ("0", "nan", "inf", "1e300"):
            self.run_program("backup", "--endpoints", self.url, "--timeout", timeout, self.path, exit_code=2)
        self.run_program("backup", "--endpoints", self.url, "", exit_code=2)
        self.run_program("backup", "--verify", "--stale", self.path, exit_code=2)
        self.run_program("backup", "--verify", self.path, exit_code=2)

    def test_a_password_in_the_url_is_refused_and_not_shown(self) -> None:
        found = self.take(exit_code=2, url=self.url.replace("//", "//me:secret@"))
        self.assertNotIn("secret", found.output)

    def test_answers_that_are_no_http_are_no_defect(self) -> None:
        Answer.announced = "many"  # type: ignore[assignment]
        self.fails("many")

    def test_what_an_earlier_one_left_is_written_over(self) -> None:
        for left in (b"", self.good[:5], self.good + b"x"):
            Path(f"{self.path}.tmp").write_bytes(left)
            self.take()
            self.assertEqual(self.good, self.path.read_bytes())
            self.assertEqual(["state.backup"], os.listdir(self.root))
            self.path.unlink()

    def test_a_temporary_file_that_was_prepared_gets_no_data(self) -> None:
        """Whoever has made it may have chosen its mode, and have it open."""
        prepared = Path(f"{self.path}.tmp")
        with prepared.open("w+b") as spy:
            prepared.chmod(0o666)
            self.take()
            self.assertEqual(b"", spy.read())
        self.assertEqual((self.good, 0o600), (self.path.read_bytes(), os.stat(self.path).st_mode & 0o777))

    def test_a_temporary_file_of_another_kind(self) -> None:
        prepared = Path(f"{self.path}.tmp")
        for make in (os.mkfifo, lambda path: os.symlink("nowhere", path)):
            make(prepared)
            self.assertIn("is not an unfinished backup", self.take(exit_code=2).output)
            prepared.unlink()

    def test_a_file_of_somebody_else_is_not_written_over(self) -> None:
        precious = Path(f"{self.path}.tmp")
        precious.write_text("precious")
        self.assertIn("is not an unfinished backup", self.take(exit_code=2).output)
        self.assertEqual("precious", precious.read_text())

    def test_two_at_once_do_not_write_to_one_file(self) -> None:
        """The other may still be writing, or just have given its file the name."""
        temporary = f"{self.path}.tmp"
        with open(temporary, "wb") as other:
            fcntl.flock(other, fcntl.LOCK_EX)
            other.write(b"half of it")
            other.flush()
            self.assertIn("another backup", self.take(exit_code=2).output)
            self.assertEqual(b"half of it", Path(temporary).read_bytes())
        opened = os.open

        def late(path: str, *arguments: Any, **options: Any) -> int:
            fd = opened(path, *arguments, **options)
            if path == temporary:
                os.rename(temporary, self.path)
            return fd

        with mock.patch("os.open", late):
            self.assertIn("another backup", self.take(exit_code=2).output)
        self.assertEqual(b"half of it", self.path.read_bytes())

    def test_names_in_a_backup_cannot_move_the_cursor(self) -> None:
        """A-34."""
        self.path.write_bytes(Parts(frame(b"keys"), application="\x1b[2m").file("\x1b[1m"))
        self.assertNotIn("\x1b", self.run_program("backup", "--verify", self.path).output)

    def test_a_damaged_backup(self) -> None:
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

    def test_each_member_gets_a_data_directory(self) -> None:
        self.restore("--member", "1=a:7001,a:8001", "--member", "4=b:7001,b:8001")
        for node_id in (1, 4):
            directory = self.out / f"node-{node_id}"
            self.assertEqual("clean", self.lines("verify", directory)[-1]["verdict"])
            [snapshot] = self.of_kind("snapshot", "stat", directory)
            self.assertEqual(70, snapshot["index"])
            self.assertEqual([1, 4], snapshot["membership"]["voters"])
        self.assertEqual(["node-1", "node-4"], sorted(os.listdir(self.out)))

    def test_the_first_entry_has_the_time_of_the_restore(self) -> None:
        with mock.patch("time.time", lambda: 1_800_000_000.5):
            self.assertNotIn("clock", self.restore("--member", "1=a:7001,a:8001").output)
        [entry] = self.of_kind("entry", "dump", self.out / "node-1")
        self.assertEqual((1_800_000_000_500, "63" * 16), (entry["time_ms"], entry["restore"]["old_cluster"]))
        self.assertIn("RESTORE from a backup", self.run_program("log", "dump", self.out / "node-1").stdout)

    def test_a_clock_that_is_behind_the_backup(self) -> None:
        with mock.patch("time.time", lambda: 1_600_000_000.0):
            self.assertIn("clock is behind", self.restore("--member", "1=a:7001,a:8001").output)

    def test_another_name(self) -> None:
        self.restore("--member", "1=a:7001,a:8001", "--cluster-name", "another")
        origin = _cbor.loads(_identity_of(self.out / "node-1")["origin"])
        self.assertEqual(["another", [[1, "a:7001", "a:8001", "node-1"]]], origin)

    def test_a_name_that_a_node_would_refuse(self) -> None:
        for name in ("", "a\nb", "\udcff", "\x7f"):
            self.restore("--member", "1=a:7001,a:8001", "--cluster-name", name, exit_code=2)
        self.assertFalse(self.out.exists())

    def test_a_directory_without_a_name(self) -> None:
        """A shell variable that is not set must not mean the root."""
        self.run_program("restore", self.path, "--out", "", "--member", "1=a:1,a:2", exit_code=2)

    def test_wrong_members(self) -> None:
        for members in (
            (),
            ("1",),
            ("0=a:1,a:2",),
            ("1=a:1",),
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

    def test_what_is_there_is_left_alone(self) -> None:
        (self.out / "node-1").mkdir(parents=True)
        self.assertIn("exists already", self.restore("--member", "1=a:1,a:2", exit_code=6).output)

    def test_restore_names_the_application_that_the_nodes_must_run(self) -> None:
        self.path.write_bytes(Parts(frame(b"keys"), application="shop").file())
        self.assertIn("application  shop, version 1", self.run_program("backup", "--verify", self.path).output)
        restored = self.restore("--member", "1=a:7001,a:8001")
        self.assertIn("application of the old cluster, shop", restored.stderr)

    def test_what_cannot_be_restored_does_not_verify(self) -> None:
        """The digests of these files are right."""
        for parts in ((b"junk" * 10,), (frame(b"a") + b"rest",), ()):
            self.path.write_bytes(Parts(*parts).file())
            self.run_program("backup", "--verify", self.path, exit_code=5)
            self.assertNotIn("Traceback", self.restore("--member", "1=a:7001,a:8001", exit_code=5).output)

    def test_a_backup_that_changes_after_it_was_verified(self) -> None:
        """It is still being copied, for example."""
        good = Parts(frame(bytes(50_000))).file()
        for changed in (good[:-100], good[:-100] + b"x" * 100):
            self.path.write_bytes(good)

            def change(_path: str, changed: bytes = changed) -> None:
                self.path.write_bytes(changed)

            with mock.patch("zlayer_consensus.cli._restore.sync_directory_of", change):
                self.assertIn("has changed", self.restore("--member", "1=a:7001,a:8001", exit_code=5).output)

    def test_a_damaged_backup_makes_nothing(self) -> None:
        self.path.write_bytes(Parts(b"x").file()[:-3])
        self.restore("--member", "1=a:1,a:2", exit_code=5)
        self.assertFalse(self.out.exists())


def _identity_of(directory: Path) -> dict[str, Any]:
    fields: dict[str, Any] = _cbor.loads((directory / "identity").read_bytes()[20:])
    return fields
