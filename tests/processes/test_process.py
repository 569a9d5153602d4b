"""Real ``twistd`` processes: exit codes, error messages, graceful shutdown, and failed starts that leave the disk
unchanged (A-35, S-20).
"""

from __future__ import annotations

import contextlib
import json
import os
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable

import pytest
from twisted.trial.unittest import SynchronousTestCase

from tests.kits.real_nodes.forked_cluster import ForkedNode
from tests.kits.real_nodes.processes import WAIT_TIMEOUT
from tests.kits.real_nodes.single_node import Node
from tests.kits.storage.real_disk import mount
from tests.kits.system import TWISTD, child_environment, free_ports


class ProcessTests(SynchronousTestCase):
    def node(self, node_id: int = 1) -> Node:
        temporary = tempfile.TemporaryDirectory()
        self.addCleanup(temporary.cleanup)
        return Node(os.path.join(temporary.name, "node"), node_id)

    def assert_refused(self, done: subprocess.CompletedProcess[str], code: int, *words: str) -> str:
        """Checks the exit code, and that standard error is one line that contains the words."""
        self.assertEqual(done.returncode, code, f"{done.stdout}\n{done.stderr}")
        self.assertEqual(done.stderr.count("\n"), 1, done.stderr)
        self.assertTrue(done.stderr.startswith("zconsensus: "), done.stderr)
        self.assertNotIn("Traceback", done.stdout + done.stderr)
        for word in words:
            self.assertIn(word, done.stderr)
        return done.stderr

    def test_help_lists_exit_codes(self) -> None:
        done = self.node().run("--help")
        self.assertEqual((done.returncode, done.stderr), (0, ""))
        self.assertIn("Exit codes:", done.stdout)

    @pytest.mark.slow
    def test_twistd_help_lists_the_plugin(self) -> None:
        self.assertIn("zconsensus", self.node().twistd("--help").stdout)

    def test_unknown_configuration_key_exits_with_2_and_writes_nothing(self) -> None:
        node = self.node()
        node.write(1, "colour = 3\n")
        self.assert_refused(node.run(), 2, "node.toml: raft.colour: unknown key")
        self.assertEqual(os.listdir(node.directory), ["node.toml"])

    @pytest.mark.slow
    def test_twistd_can_select_another_reactor(self) -> None:
        """Importing the plugin must not install the default reactor."""
        done = self.node().twistd("--reactor=select", "-n", "zconsensus", "--config", "node.toml", "--check")
        self.assertEqual((done.returncode, done.stderr), (0, ""))

    @pytest.mark.slow
    def test_address_in_use_exits_with_3_and_writes_nothing(self) -> None:
        for name in ("peer", "client"):
            node = self.node()
            with socket.create_server(("127.0.0.1", getattr(node, name))):
                port = getattr(node, name)
                self.assert_refused(
                    node.run(), 3, f"tcp:{port}:interface=127.0.0.1 (listen.{name}): Address already in use"
                )
            self.assertFalse(node.data.exists())
            self.assertFalse((node.directory / "twistd.pid").exists())

    @pytest.mark.slow
    def test_node_keeps_data_across_sigterm_and_restart(self) -> None:
        """The return code is -SIGTERM, because twistd lets the signal end the process after a graceful shutdown."""
        node = self.node()
        for value in (b"one", b"two"):
            with node.running() as process:
                before = node.get("/v1/keys/key")
                self.assertEqual(before, (200, b"one") if value == b"two" else (before[0], before[1]))
                self.assertIn(node.get("/v1/keys/key", "PUT", value)[0], (200, 201, 204))
            self.assertEqual(process.returncode, -signal.SIGTERM)
        self.assertEqual(os.stat(node.data).st_mode & 0o077, 0, "only the owner may read the data directory")

    @pytest.mark.slow
    def test_sighup_stops_foreground_node_gracefully(self) -> None:
        """Closing the terminal sends SIGHUP, which by Twisted's default would end the process at once."""
        node = self.node()
        with node.running() as process:
            process.send_signal(signal.SIGHUP)
            self.assertEqual((process.wait(WAIT_TIMEOUT), node.errors.read_text()), (-signal.SIGHUP, ""))
        self.assertIn("node 1 has stopped", node.output.read_text())

    def twist(self, node: Node) -> subprocess.Popen[bytes]:
        command = [sys.executable, "-m", "twisted", "zconsensus", "--config", "node.toml"]
        with node.output.open("w") as output, node.errors.open("w") as errors:
            return subprocess.Popen(command, cwd=node.directory, env=child_environment(), stdout=output, stderr=errors)

    @pytest.mark.slow
    def test_twist_runs_the_node_with_the_log_and_the_exit_codes_of_twistd(self) -> None:
        node = self.node()
        with socket.create_server(("127.0.0.1", node.client)), self.twist(node) as process:
            self.assertEqual(process.wait(WAIT_TIMEOUT), 3)
        self.assertRegex(node.errors.read_text(), "zconsensus: cannot listen on .*\n$")
        with node.running(process=self.twist(node)) as process:
            self.assertEqual(node.get("/v1/keys/key", "PUT", b"value")[0], 200)
        self.assertEqual((process.returncode, node.errors.read_text()), (-signal.SIGTERM, ""))
        self.assertRegex(node.output.read_text(), r"(?s)#info\] node 1 is recovering .*#info\] node 1 has stopped")

    @pytest.mark.slow
    def test_repeated_signals_do_not_interrupt_graceful_shutdown(self) -> None:
        """An idle client connection prolongs the shutdown, so that the later signals arrive while it is in progress."""
        node = self.node()
        with node.running() as process, socket.create_connection(("127.0.0.1", node.client)):
            self.assertEqual(node.get("/health")[0], 200)
            for number in (signal.SIGTERM, signal.SIGHUP, signal.SIGTERM):
                process.send_signal(number)
            process.wait(WAIT_TIMEOUT)
        self.assertIn("node 1 has stopped", node.output.read_text())
        self.assertNotIn("Traceback", node.output.read_text() + node.errors.read_text())

    @pytest.mark.slow
    def test_node_starts_serves_and_stops_when_standard_output_is_a_full_pipe(self) -> None:
        """Logging must not block the node, even if nobody reads its output."""
        node = self.node()
        os.mkfifo(node.output)
        reads = os.open(node.output, os.O_RDONLY | os.O_NONBLOCK)
        self.addCleanup(os.close, reads)
        writes = os.open(node.output, os.O_WRONLY | os.O_NONBLOCK)
        self.addCleanup(os.close, writes)
        with contextlib.suppress(BlockingIOError):
            while True:
                os.write(writes, b"x" * 4096)
        with node.running() as process:
            self.assertEqual(node.get("/v1/keys/key", "PUT", b"value")[0], 200)
        self.assertEqual(process.returncode, -signal.SIGTERM)
        node.output.unlink()
        with node.running():
            self.assertEqual(node.get("/v1/keys/key"), (200, b"value"))

    @pytest.mark.slow
    def test_node_responds_to_request_with_absolute_url_on_a_half_closed_connection(self) -> None:
        node = self.node()
        node.write(1, "[tls.peer]\ninsecure = true\n")
        with node.running():
            written = node.exchange(
                node.client, b"PUT http://localhost/v1/keys/key HTTP/1.1\r\nHost: other\r\nContent-Length: 3\r\n\r\nabc"
            )
            self.assertTrue(written.startswith(b"HTTP/1.1 200 "), written)
            self.assertEqual(node.get("/v1/keys/key"), (200, b"abc"))
            for form in (b"", b"http://any:1"):
                reply = node.exchange(node.peer, b"GET %s/raft/vote HTTP/1.1\r\nHost: x\r\n\r\n" % form)
                self.assertTrue(reply.startswith(b"HTTP/1.1 405 "), reply)

    @pytest.mark.slow
    def test_node_reuses_unix_socket_after_crash_with_same_process_id(self) -> None:
        """In a container a restarted node has the same process id, so a lock file with that id proves nothing."""
        node = self.node()
        path, config = node.directory / "client.sock", node.directory / "node.toml"
        config.write_text(config.read_text().replace(f"tcp:{node.client}:interface=127.0.0.1", f"unix:{path}"))
        # Each node is made to use the id of this running process as its own.
        with subprocess.Popen([sys.executable, "-c", "input()"], stdin=subprocess.PIPE) as bystander:
            command = [*TWISTD, "-n", "--umask=027", "zconsensus", "--config", "node.toml"]
            command[2] = f"import os; os.getpid = lambda: {bystander.pid}; {command[2]}"
            for _ in range(2):
                with subprocess.Popen(
                    command, cwd=node.directory, env=child_environment(), stdout=subprocess.PIPE, text=True
                ) as process:
                    assert process.stdout is not None
                    try:
                        log = ""
                        while "clients at" not in log:
                            log += (line := process.stdout.readline())
                            self.assertTrue(line, log)
                        with socket.socket(socket.AF_UNIX) as client:
                            client.connect(str(path))
                            client.sendall(b"GET /health HTTP/1.0\r\n\r\n")
                            self.assertIn(b" 200 OK", client.recv(100))
                    finally:
                        process.kill()
                self.assertEqual((node.directory / "twistd.pid").read_text(), str(bystander.pid))
                self.assertEqual(path.stat().st_mode & 0o777, 0o640)
            bystander.kill()

    @pytest.mark.slow
    def test_node_waiting_for_other_members_is_live_but_not_ready(self) -> None:
        """The node can be stopped while it waits, and its log stays empty."""
        node = self.node()
        peer, client = free_ports(2)
        node.write(1, others=f', {{ id = 2, peer = "127.0.0.1:{peer}", client = "127.0.0.1:{client}" }}')
        for _ in range(2):
            with node.running("/v1/status") as process:
                self.assertEqual(node.get("/health")[0], 200)
                code, body = node.get("/ready")
                self.assertEqual((code, json.loads(body)["code"]), (503, "not_ready"))
                self.assertEqual(json.loads(node.get("/v1/status")[1])["last"], {"term": 0, "index": 0})
            self.assertEqual(process.returncode, -signal.SIGTERM)

    @pytest.mark.slow
    def test_node_warns_if_it_is_not_reachable_at_its_advertised_addresses(self) -> None:
        """A node tests its advertised addresses by connecting to them. If that fails, it warns but keeps running."""
        node = self.node()
        peer, client = free_ports(2)
        text = (node.directory / "node.toml").read_text(encoding="utf-8")
        for listens, advertised in ((node.peer, peer), (node.client, client)):
            text = text.replace(f'"127.0.0.1:{listens}"', f'"127.0.0.1:{advertised}"')
        (node.directory / "node.toml").write_text(text, encoding="utf-8")
        checked = node.run("--check")
        self.assertEqual((checked.returncode, checked.stderr.count("warning: ")), (0, 2), checked.stderr)
        missing = {f"node 1 cannot reach itself at 127.0.0.1:{peer}, ", f"client interface at 127.0.0.1:{client}, "}
        with node.running():
            deadline = time.monotonic() + WAIT_TIMEOUT
            while missing := {text for text in missing if text not in node.output.read_text()}:
                self.assertLess(time.monotonic(), deadline, missing)
                time.sleep(0.05)
            self.assertEqual(node.get("/ready")[0], 200)

    @pytest.mark.slow
    def test_locked_data_directory_exits_with_4(self) -> None:
        """A second node with the same data directory does not disturb the first (S-20)."""
        node, other = self.node(), self.node()
        with node.running():
            other.data.symlink_to(node.data)
            self.assert_refused(other.run(), 4, "locked")
            self.assertEqual(node.get("/ready")[0], 200)

    @pytest.mark.slow
    def test_read_only_file_system_exits_with_6_and_changes_nothing(self) -> None:
        """
        A file system may become read-only after a disk error. The data is intact once it is writable again (S-20).
        """
        node, mount_point = self.node(), mount(self, 1 << 30)
        node.data.symlink_to(mount_point)
        with node.running():
            self.assertEqual(node.get("/v1/keys/a", "PUT", b"kept")[0], 200)
        before = node.fingerprint()
        subprocess.run(["mount", "-o", "remount,ro", mount_point], check=True)
        self.assert_refused(node.run(), 6, "Read-only file system", "data")
        self.assertEqual(node.fingerprint(), before)
        subprocess.run(["mount", "-o", "remount,rw", mount_point], check=True)
        with node.running():
            self.assertEqual(node.get("/v1/keys/a"), (200, b"kept"))

    @pytest.mark.slow
    def test_data_directory_of_another_node_exits_with_4_and_changes_nothing(self) -> None:
        node = self.node()
        file = node.directory / "node.toml"
        text = file.read_text()
        file.write_text(text.replace("{ id = 1,", '{ id = 1, name = "db1",'))
        with node.running():
            pass
        before = node.fingerprint()
        file.write_text(text.replace("[node]", '[node]\nname = "db2"'))
        self.assert_refused(node.run(), 4, "another node", "db2", "db1")
        self.assertEqual(node.fingerprint(), before)

    @pytest.mark.slow
    def test_node_missing_from_configured_members_exits_with_2(self) -> None:
        """A node cannot start if the configuration file has no address for the id in its data directory."""
        node = self.node()
        with node.running():
            pass
        file = node.directory / "node.toml"
        file.write_text(file.read_text().replace("id = 1", "id = 2"))
        self.assert_refused(node.run(), 2, "advertise.peer", "which is node 1 according to its data directory")

    @pytest.mark.slow
    def test_node_name_set_after_first_start_is_ignored_with_a_notice(self) -> None:
        """The cluster was bootstrapped without names, so the node keeps the name derived from its id."""
        node = self.node()
        with node.running():
            pass
        file = node.directory / "node.toml"
        file.write_text(file.read_text().replace("[node]", '[node]\nname = "db1"'))
        with node.running():
            pass
        printed = node.run("--check").stdout
        self.assertIn('node.name = "db1" applies to the first start only, and is ignored', printed)

    @pytest.mark.slow
    def test_id_in_data_directory_overrides_missing_or_wrong_configured_id(self) -> None:
        """The stored id selects the node's entry in the member list, and so its addresses."""
        node = self.node()
        with node.running():
            pass
        others = ', { id = 2, peer = "127.0.0.1:1", client = "127.0.0.1:2" }'
        node.write(1, others=others)
        file = node.directory / "node.toml"
        text = file.read_text()
        for line in ("", "id = 2"):
            file.write_text(text.replace("\nid = 1\n", f"\n{line}\n"))
            with node.running():
                [member] = json.loads(node.get("/v1/members")[1])["members"]
                self.assertEqual(member["client_address"], f"127.0.0.1:{node.client}")

    @pytest.mark.slow
    def test_corrupted_log_exits_with_5_and_changes_nothing(self) -> None:
        """The error names the file and the offset (S-02, J-98)."""
        node = self.node()
        with node.running():
            for number in range(20):
                node.get(f"/v1/keys/{number}", "PUT", b"sixteen letters!" * 8)
        [segment] = sorted((node.data / "wal").iterdir())[:1]
        content = bytearray(segment.read_bytes())
        at = content.index(b"sixteen letters!") + 5
        content[at] ^= 0x40
        segment.write_bytes(content)
        before = node.fingerprint()
        self.assert_refused(node.run(), 5, segment.name, "offset")
        self.assertEqual(node.fingerprint(), before)

    @pytest.mark.slow
    def test_daemonized_start_fails_if_port_is_in_use(self) -> None:
        """The parent process of twistd exits with an error, and the log gives the reason."""
        node = self.node()
        with socket.create_server(("127.0.0.1", node.peer)):
            done = node.twistd("zconsensus", "--config", "node.toml")
        self.assertEqual(done.returncode, 1, done.stderr)
        self.assertIn("cannot listen on", done.stderr)
        # The daemon reports its failure to the parent before it ends.
        self.wait_until(lambda: "Address already in use" in (node.directory / "twistd.log").read_text(encoding="utf-8"))
        self.wait_until(lambda: not (node.directory / "twistd.pid").exists())

    @pytest.mark.slow
    def test_daemonized_node_serves_logs_to_file_and_stops_gracefully(self) -> None:
        node = self.node()
        done = node.twistd("zconsensus", "--config", "node.toml")
        self.assertEqual((done.returncode, done.stdout, done.stderr), (0, "", ""))
        pid = int((node.directory / "twistd.pid").read_text(encoding="ascii"))
        deadline = time.monotonic() + WAIT_TIMEOUT
        try:
            while node.get("/ready")[0] != 200 and time.monotonic() < deadline:
                time.sleep(0.05)
            os.kill(pid, signal.SIGHUP)  # as log rotation does; a daemon has no terminal to lose
            self.assertEqual(node.get("/v1/keys/key", "PUT", b"value")[0], 200)
        finally:
            os.kill(pid, signal.SIGTERM)
        while (node.directory / "twistd.pid").exists() and time.monotonic() < deadline:
            time.sleep(0.05)
        self.assertFalse((node.directory / "twistd.pid").exists())
        self.assertIn("stopping", (node.directory / "twistd.log").read_text(encoding="utf-8"))

    def wait_until(self, condition: Callable[[], bool]) -> None:
        deadline = time.monotonic() + WAIT_TIMEOUT
        while not condition():
            self.assertLess(time.monotonic(), deadline)
            time.sleep(0.02)

    @pytest.mark.slow
    def test_sigusr1_rotates_the_log_file_and_reopens_one_that_was_moved(self) -> None:
        node = self.node()
        log = node.directory / "node.log"
        arguments = ["-n", "--logfile", "node.log", "zconsensus", "--config", "node.toml"]
        process = ForkedNode(str(node.directory), arguments, str(node.output), str(node.errors))
        with node.running(process=process):
            process.send_signal(signal.SIGUSR1)
            self.wait_until(lambda: (node.directory / "node.log.1").exists() and log.exists())

            log.rename(node.directory / "moved")  # as logrotate does
            process.send_signal(signal.SIGUSR1)
            self.wait_until(log.exists)
            self.assertEqual(node.get("/ready")[0], 200)

        self.assertIn("node 1 started", (node.directory / "node.log.1").read_text(encoding="utf-8"))
        self.assertIn("stopping", log.read_text(encoding="utf-8"))

    @pytest.mark.slow
    def test_sigusr1_only_reopens_the_file_that_logrotate_has_created(self) -> None:
        logrotate = shutil.which("logrotate")
        node = self.node()
        log = node.directory / "node.log"
        rotated = node.directory / "node.log.1"
        arguments = ["-n", "--logfile", "node.log", "zconsensus", "--config", "node.toml"]
        process = ForkedNode(str(node.directory), arguments, str(node.output), str(node.errors))
        with node.running(process=process):
            if logrotate is None:
                log.rename(rotated)
                log.touch(0o600)
            else:
                settings = node.directory / "logrotate.conf"
                settings.write_text(f'"{log.absolute()}" {{\nrotate 3\ncreate 0600\n}}\n')
                settings.chmod(0o600)
                subprocess.run([logrotate, "--force", "--state", f"{settings}.state", settings], check=True)
            process.send_signal(signal.SIGUSR1)
            self.assertEqual(node.get("/ready")[0], 200)

        self.assertEqual(sorted(node.directory.glob("node.log*")), [log, rotated])
        self.assertIn("node 1 started", rotated.read_text(encoding="utf-8"))
        self.assertIn("has stopped", log.read_text(encoding="utf-8"))
        self.assertEqual(log.stat().st_mode & 0o777, 0o600)

    @pytest.mark.slow
    def test_sigusr1_does_not_end_a_node_that_logs_to_standard_output(self) -> None:
        node = self.node()
        with node.running() as process:
            process.send_signal(signal.SIGUSR1)
            self.assertEqual(node.get("/ready")[0], 200)
        self.assertIn("stopping", node.output.read_text())

    @pytest.mark.slow
    def test_messages_below_log_level_are_not_printed(self) -> None:
        node = self.node()
        node.write(1, '[log]\nlevel = "error"\n')
        with node.running():
            pass
        self.assertEqual((node.output.read_text(), node.errors.read_text()), ("", ""))

    @pytest.mark.slow
    def test_failed_disk_write_exits_with_6_and_node_can_start_again(self) -> None:
        """A write that the disk refuses does not damage the data directory (S-12)."""
        node = self.node()
        self.assert_refused(node.twistd("-n", "zconsensus", "--config", "node.toml", largest_file=64 << 10), 6, "data")
        with node.running():
            self.assertEqual(node.get("/ready")[0], 200)

    @pytest.mark.slow
    def test_data_directory_that_cannot_be_created_exits_with_6(self) -> None:
        node = self.node()
        node.write(1, data_dir="/proc/none/data")
        self.assert_refused(node.run(), 6, "/proc/none/data")

    @pytest.mark.slow
    def test_configured_application_serves_its_routes_and_keeps_its_state_across_a_restart(self) -> None:
        node = self.node()
        node.write(1, application="tests.kits.applications.configured:counter")
        with node.running():
            self.assertEqual(node.get("/app/add", "POST", b"3"), (200, b"3"))
            self.assertEqual(node.get("/app/add", "POST", b"4"), (200, b"7"))
            self.assertEqual(json.loads(node.get("/v1/status")[1])["id"], 1)
            self.assertEqual(node.get("/v1/keys/key")[0], 404)
        with node.running():
            self.assertEqual(node.get("/app/add", "POST", b"0"), (200, b"7"))

    @pytest.mark.slow
    def test_exception_in_apply_exits_with_9_until_application_is_fixed(self) -> None:
        """The entry is committed, so every start applies it again (H-81, J-102)."""
        node = self.node()
        node.write(1, application="tests.kits.applications.configured:counter")
        with node.running() as process:
            self.assertNotEqual(node.get("/app/add", "POST", b"13")[0], 200)
            code, out, err = process.wait(WAIT_TIMEOUT), node.output.read_text(), node.errors.read_text()
            self.assertEqual(code, 9, out + err)
            for part in (
                "entry ",
                "a command of type int (1 byte)",
                "ArithmeticError: unlucky",
                "start the node again",
            ):
                self.assertIn(part, err)
            self.assertEqual(err.count("\n"), 1, err)
            self.assertNotIn("invariant", out + err)
        self.assertEqual(node.run().returncode, 9)
        # The fixed application applies the entry again.
        node.write(1, application="tests.kits.applications.configured:fixed_counter")
        with node.running():
            self.assertEqual(node.get("/app/add", "POST", b"1"), (200, b"14"))
