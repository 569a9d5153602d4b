"""Real ``twistd`` processes: exit codes, one clear line, nothing changed on disk, an orderly stop (A-35, S-20)."""

from __future__ import annotations

import contextlib
import hashlib
import json
import os
import signal
import socket
import subprocess
import sys
import tempfile
import time
import urllib.error
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from subprocess import Popen

import pytest
from twisted.trial.unittest import SynchronousTestCase

from tests.kits.forked_cluster import ForkedNode
from tests.kits.processes import PATIENCE
from tests.kits.real_disk import mount
from zlayer_consensus.demo._local_cluster import TWISTD, child_environment, free_ports

FAST = "[raft]\nelection_timeout_min_ms = 150\nelection_timeout_max_ms = 300\nheartbeat_interval_ms = 50\n"


class Node:
    """The directory of one node that is a cluster of its own, and commands that run on it."""

    def __init__(self, directory: str, node_id: int = 1) -> None:
        self.directory = Path(directory)
        self.directory.mkdir(parents=True)
        self.data = self.directory / "data"
        self.output, self.errors = Path(f"{directory}.out"), Path(f"{directory}.err")
        self.peer, self.client = free_ports(2)
        self.write(node_id)

    def write(
        self, node_id: int, extra: str = "", application: str = "kv", data_dir: str = "data", others: str = ""
    ) -> None:
        """Writes the configuration file."""
        (self.directory / "node.toml").write_text(
            f"""
[node]
id = {node_id}
data_dir = "{data_dir}"
application = "{application}"
[listen]
peer = "tcp:{self.peer}:interface=127.0.0.1"
client = "tcp:{self.client}:interface=127.0.0.1"
[cluster]
members = [{{ id = {node_id}, peer = "127.0.0.1:{self.peer}", client = "127.0.0.1:{self.client}" }}{others}]
{FAST}{extra}""",
            encoding="utf-8",
        )

    def twistd(self, *arguments: str, largest_file: int | None = None) -> subprocess.CompletedProcess[str]:
        """Runs a new process to its end; with ``largest_file``, the kernel refuses to let a file grow beyond it."""

        command = [*TWISTD]
        if largest_file is not None:
            limits = f"import resource; resource.setrlimit(resource.RLIMIT_FSIZE, ({largest_file}, {largest_file})); "
            command[-1] = limits + command[-1]
        return subprocess.run(
            [*command, *arguments],
            cwd=self.directory,
            env=child_environment(),
            capture_output=True,
            text=True,
            timeout=PATIENCE,
            check=False,
        )

    def start(self, *options: str) -> ForkedNode:
        """Starts the node in the foreground."""
        for path in (self.output, self.errors):
            path.write_bytes(b"")
        arguments = ["-n", "zconsensus", "--config", "node.toml", *options]
        return ForkedNode(str(self.directory), arguments, str(self.output), str(self.errors))

    def run(self, *options: str) -> subprocess.CompletedProcess[str]:
        """Runs the node in the foreground; it is expected to end by itself."""
        process = self.start(*options)
        try:
            code = process.wait(PATIENCE)
        finally:
            process.kill()
            process.wait()
        return subprocess.CompletedProcess([], code, self.output.read_text(), self.errors.read_text())

    @contextmanager
    def running(self, path: str = "/ready", process: Popen[bytes] | None = None) -> Iterator[Popen[bytes]]:
        """Starts the node, unless its process is given, and waits for a 200 at a path; stops it at the end."""
        process = process or self.start()
        try:
            deadline = time.monotonic() + PATIENCE
            while self.get(path)[0] != 200:
                if process.poll() is not None or time.monotonic() > deadline:
                    raise AssertionError(f"the node is not ready: {self.output.read_text()}{self.errors.read_text()}")
                time.sleep(0.05)
            yield process
            process.terminate()
            process.wait(PATIENCE)
        finally:
            process.kill()
            process.wait()

    def get(self, path: str, method: str = "GET", body: bytes | None = None) -> tuple[int, bytes]:
        """Asks the client interface; status 0 if nobody answers."""
        request = urllib.request.Request(f"http://127.0.0.1:{self.client}{path}", body, method=method)
        request.add_header("Content-Type", "application/json")
        try:
            with urllib.request.urlopen(request, timeout=PATIENCE) as answer:
                return answer.status, answer.read()
        except urllib.error.HTTPError as error:
            return error.code, error.read()
        except OSError:
            return 0, b""

    def exchange(self, port: int, request: bytes) -> bytes:
        """Sends bytes, closes its own side, as ``nc -N`` does, and returns all that comes."""
        with socket.create_connection(("127.0.0.1", port), PATIENCE) as connection:
            connection.sendall(request)
            connection.shutdown(socket.SHUT_WR)
            return b"".join(iter(lambda: connection.recv(65536), b""))

    def fingerprint(self) -> dict[str, str]:
        """Everything in the data directory, by name and content, but for who had the lock last."""
        return {
            str(path.relative_to(self.data)): hashlib.sha256(path.read_bytes()).hexdigest() if path.is_file() else "/"
            for path in sorted(self.data.rglob("*"))
            if path.name != "LOCK"
        }


class ProcessTests(SynchronousTestCase):
    def node(self, node_id: int = 1) -> Node:
        temporary = tempfile.TemporaryDirectory()
        self.addCleanup(temporary.cleanup)
        return Node(os.path.join(temporary.name, "node"), node_id)

    def refused(self, done: subprocess.CompletedProcess[str], code: int, *words: str) -> str:
        """Expects an exit code, and one line on standard error that has the words."""
        self.assertEqual(done.returncode, code, f"{done.stdout}\n{done.stderr}")
        self.assertEqual(done.stderr.count("\n"), 1, done.stderr)
        self.assertTrue(done.stderr.startswith("zconsensus: "), done.stderr)
        self.assertNotIn("Traceback", done.stdout + done.stderr)
        for word in words:
            self.assertIn(word, done.stderr)
        return done.stderr

    def test_help(self) -> None:
        done = self.node().run("--help")
        self.assertEqual((done.returncode, done.stderr), (0, ""))
        self.assertIn("Exit codes:", done.stdout)

    def test_plugin_is_listed(self) -> None:
        self.assertIn("zconsensus", self.node().twistd("--help").stdout)

    def test_configuration(self) -> None:
        node = self.node()
        node.write(1, "colour = 3\n")
        self.refused(node.run(), 2, "node.toml: raft.colour: unknown key")
        self.assertEqual(os.listdir(node.directory), ["node.toml"])

    def test_another_reactor(self) -> None:
        """The choice of the reactor is twistd's, also when our modules are what is loaded next."""
        done = self.node().twistd("--reactor=select", "-n", "zconsensus", "--config", "node.toml", "--check")
        self.assertEqual((done.returncode, done.stderr), (0, ""))

    def test_address_in_use(self) -> None:
        """Whichever listener it is: nothing is written, the log is never opened."""
        for name in ("peer", "client"):
            node = self.node()
            with socket.create_server(("127.0.0.1", getattr(node, name))):
                port = getattr(node, name)
                self.refused(node.run(), 3, f"tcp:{port}:interface=127.0.0.1 (listen.{name}): Address already in use")
            self.assertFalse(node.data.exists())
            self.assertFalse((node.directory / "twistd.pid").exists())

    def test_serves_and_stops(self) -> None:
        """SIGTERM is an orderly stop, after which twistd lets the signal end the process; the data is there again."""
        node = self.node()
        for value in (b"one", b"two"):
            with node.running() as process:
                before = node.get("/v1/kv/key")
                self.assertEqual(before, (200, b"one") if value == b"two" else (before[0], before[1]))
                self.assertIn(node.get("/v1/kv/key", "PUT", value)[0], (200, 201, 204))
            self.assertEqual(process.returncode, -signal.SIGTERM)
        self.assertEqual(os.stat(node.data).st_mode & 0o077, 0, "readable for its owner alone")

    def test_stops_in_order_when_the_terminal_is_closed(self) -> None:
        """SIGHUP hands leadership over like SIGTERM; Twisted leaves it to end the process at once."""
        node = self.node()
        with node.running() as process:
            process.send_signal(signal.SIGHUP)
            self.assertEqual((process.wait(PATIENCE), node.errors.read_text()), (-signal.SIGHUP, ""))
        self.assertIn("node 1 has stopped", node.output.read_text())

    def test_signals_while_it_stops(self) -> None:
        """They change nothing. An idle client's connection makes the stop last for a second."""
        node = self.node()
        with node.running() as process, socket.create_connection(("127.0.0.1", node.client)):
            self.assertEqual(node.get("/health")[0], 200)
            for number in (signal.SIGTERM, signal.SIGHUP, signal.SIGTERM):
                process.send_signal(number)
            process.wait(PATIENCE)
        self.assertIn("node 1 has stopped", node.output.read_text())
        self.assertNotIn("Traceback", node.output.read_text() + node.errors.read_text())

    def test_log_that_nobody_reads(self) -> None:
        """Standard output is a full pipe. The node starts, serves, and stops on SIGTERM all the same."""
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
            self.assertEqual(node.get("/v1/kv/key", "PUT", b"value")[0], 200)
        self.assertEqual(process.returncode, -signal.SIGTERM)
        node.output.unlink()
        with node.running():
            self.assertEqual(node.get("/v1/kv/key"), (200, b"value"))

    def test_half_closed_and_absolute(self) -> None:
        """A client that sends no more still gets the answer to a write, and a target may name its host."""
        node = self.node()
        with node.running():
            written = node.exchange(
                node.client, b"PUT http://localhost/v1/kv/key HTTP/1.1\r\nHost: other\r\nContent-Length: 3\r\n\r\nabc"
            )
            self.assertTrue(written.startswith(b"HTTP/1.1 200 "), written)
            self.assertEqual(node.get("/v1/kv/key"), (200, b"abc"))
            for form in (b"", b"http://any:1"):
                asked = node.exchange(node.peer, b"GET %s/raft/vote HTTP/1.1\r\nHost: x\r\n\r\n" % form)
                self.assertTrue(asked.startswith(b"HTTP/1.1 405 "), asked)

    def test_unix_socket_after_a_crash(self) -> None:
        """In a container the next node has the process id of the one that crashed: locks that name one say nothing."""
        node = self.node()
        path, config = node.directory / "client.sock", node.directory / "node.toml"
        config.write_text(config.read_text().replace(f"tcp:{node.client}:interface=127.0.0.1", f"unix:{path}"))
        # A process that lives, and whose id all of them believe to have.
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

    def test_waiting_for_the_other_members(self) -> None:
        """Live, but not ready; and it can be stopped while it waits, which leaves its log empty."""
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

    def test_addresses_where_it_does_not_listen(self) -> None:
        """It finds out by calling itself, and says what to compare; that is a warning, and the node goes on."""
        node = self.node()
        peer, client = free_ports(2)
        text = (node.directory / "node.toml").read_text(encoding="utf-8")
        for listens, told in ((node.peer, peer), (node.client, client)):
            text = text.replace(f'"127.0.0.1:{listens}"', f'"127.0.0.1:{told}"')
        (node.directory / "node.toml").write_text(text, encoding="utf-8")
        checked = node.run("--check")
        self.assertEqual((checked.returncode, checked.stderr.count("warning: ")), (0, 2), checked.stderr)
        missing = {f"node 1 cannot reach itself at 127.0.0.1:{peer}, ", f"client interface at 127.0.0.1:{client}, "}
        with node.running():
            deadline = time.monotonic() + PATIENCE
            while missing := {text for text in missing if text not in node.output.read_text()}:
                self.assertLess(time.monotonic(), deadline, missing)
                time.sleep(0.05)
            self.assertEqual(node.get("/ready")[0], 200)

    def test_quota(self) -> None:
        node = self.node()
        node.write(1, extra="[storage]\nquota_bytes = 1048576\n")
        with node.running():
            self.assertEqual([node.get(f"/v1/kv/{key}", "PUT", bytes(600_000))[0] for key in "abc"], [200, 200, 507])
            self.assertIn("zconsensus_store_quota_bytes 1.048576e+06", str(node.get("/metrics")[1]))
            self.assertEqual([node.get("/v1/kv/a", "DELETE")[0], node.get("/v1/kv/c", "PUT", b"")[0]], [200, 200])

    def test_data_directory_that_is_locked(self) -> None:
        """Another node's configuration that names the same directory changes nothing there (S-20)."""
        node, other = self.node(), self.node()
        with node.running():
            other.data.symlink_to(node.data)
            self.refused(other.run(), 4, "locked")
            self.assertEqual(node.get("/ready")[0], 200)

    @pytest.mark.slow
    def test_file_system_that_is_read_only(self) -> None:
        """S-20: as a kernel mounts it after an error; nothing is changed, and all is well when it can be written to."""
        node, place = self.node(), mount(self, 1 << 30)
        node.data.symlink_to(place)
        with node.running():
            self.assertEqual(node.get("/v1/kv/a", "PUT", b"kept")[0], 200)
        before = node.fingerprint()
        subprocess.run(["mount", "-o", "remount,ro", place], check=True)
        self.refused(node.run(), 6, "Read-only file system", "data")
        self.assertEqual(node.fingerprint(), before)
        subprocess.run(["mount", "-o", "remount,rw", place], check=True)
        with node.running():
            self.assertEqual(node.get("/v1/kv/a"), (200, b"kept"))

    def test_data_directory_of_another_node(self) -> None:
        node = self.node()
        file = node.directory / "node.toml"
        text = file.read_text()
        file.write_text(text.replace("{ id = 1,", '{ id = 1, name = "db1",'))
        with node.running():
            pass
        before = node.fingerprint()
        file.write_text(text.replace("[node]", '[node]\nname = "db2"'))
        self.refused(node.run(), 4, "another node", "db2", "db1")
        self.assertEqual(node.fingerprint(), before)

    def test_data_directory_of_a_node_that_is_not_listed(self) -> None:
        """The file is of another node, and names no address for the one whose data this is."""
        node = self.node()
        with node.running():
            pass
        file = node.directory / "node.toml"
        file.write_text(file.read_text().replace("id = 1", "id = 2"))
        self.refused(node.run(), 2, "advertise.peer", "which is node 1 according to its data directory")

    def test_name_that_comes_later(self) -> None:
        """The cluster was begun without names: the node keeps the one that follows from its id, and says so."""
        node = self.node()
        with node.running():
            pass
        file = node.directory / "node.toml"
        file.write_text(file.read_text().replace("[node]", '[node]\nname = "db1"'))
        with node.running():
            pass
        told = node.run("--check").stdout
        self.assertIn('node.name = "db1" applies to the first start only, and is ignored', told)

    def test_id_that_is_left_out_or_wrong_later(self) -> None:
        """The data directory says which of the listed members this is, and so what its addresses are."""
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

    def test_damage(self) -> None:
        """A flipped byte among durable entries: refused with file and offset, nothing changed (S-02, J-98)."""
        node = self.node()
        with node.running():
            for number in range(20):
                node.get(f"/v1/kv/{number}", "PUT", b"sixteen letters!" * 8)
        [segment] = sorted((node.data / "wal").iterdir())[:1]
        content = bytearray(segment.read_bytes())
        at = content.index(b"sixteen letters!") + 5
        content[at] ^= 0x40
        segment.write_bytes(content)
        before = node.fingerprint()
        self.refused(node.run(), 5, segment.name, "offset")
        self.assertEqual(node.fingerprint(), before)

    def test_daemonised_failure(self) -> None:
        """twistd's starting process does not end with 0 if a port is taken, and the log says why."""
        node = self.node()
        with socket.create_server(("127.0.0.1", node.peer)):
            done = node.twistd("zconsensus", "--config", "node.toml")
        self.assertEqual(done.returncode, 1, done.stderr)
        self.assertIn("cannot listen on", done.stderr)
        self.assertIn("Address already in use", (node.directory / "twistd.log").read_text(encoding="utf-8"))
        deadline = time.monotonic() + PATIENCE
        while (node.directory / "twistd.pid").exists():  # the daemon reports its failure first, and then removes it
            self.assertLess(time.monotonic(), deadline)
            time.sleep(0.02)

    def test_daemonised(self) -> None:
        """It runs in the background, logs to twistd's file, and stops in order."""
        node = self.node()
        done = node.twistd("zconsensus", "--config", "node.toml")
        self.assertEqual((done.returncode, done.stdout, done.stderr), (0, "", ""))
        pid = int((node.directory / "twistd.pid").read_text(encoding="ascii"))
        deadline = time.monotonic() + PATIENCE
        try:
            while node.get("/ready")[0] != 200 and time.monotonic() < deadline:
                time.sleep(0.05)
            os.kill(pid, signal.SIGHUP)  # from what rotates logs: there is no terminal
            self.assertEqual(node.get("/v1/kv/key", "PUT", b"value")[0], 200)
        finally:
            os.kill(pid, signal.SIGTERM)
        while (node.directory / "twistd.pid").exists() and time.monotonic() < deadline:
            time.sleep(0.05)
        self.assertFalse((node.directory / "twistd.pid").exists())
        self.assertIn("stopping", (node.directory / "twistd.log").read_text(encoding="utf-8"))

    def test_log_level(self) -> None:
        """One line per event, and what is below the level is left out."""
        node = self.node()
        node.write(1, '[log]\nlevel = "error"\n')
        with node.running():
            pass
        self.assertEqual((node.output.read_text(), node.errors.read_text()), ("", ""))

    def test_disk_that_fails(self) -> None:
        """What the disk refuses is no damage: with room again, the node starts on the same directory (S-12)."""
        node = self.node()
        self.refused(node.twistd("-n", "zconsensus", "--config", "node.toml", largest_file=64 << 10), 6, "data")
        with node.running():
            self.assertEqual(node.get("/ready")[0], 200)

    def test_data_directory_that_cannot_be_made(self) -> None:
        node = self.node()
        node.write(1, data_dir="/proc/none/data")
        self.refused(node.run(), 6, "/proc/none/data")

    def test_own_application(self) -> None:
        """It is named by its dotted path, and serves its own interface beside ours."""
        node = self.node()
        node.write(1, application="tests.kits.application:counter")
        with node.running():
            self.assertEqual(node.get("/app/add", "POST", b"3"), (200, b"3"))
            self.assertEqual(node.get("/app/add", "POST", b"4"), (200, b"7"))
            self.assertEqual(json.loads(node.get("/v1/status")[1])["id"], 1)
            self.assertEqual(node.get("/v1/kv/key")[0], 404)
        with node.running():
            self.assertEqual(node.get("/app/add", "POST", b"0"), (200, b"7"))

    def test_application_that_raises(self) -> None:
        """An exception in apply ends the process, and again at every start: the entry is committed (H-81, J-102)."""
        node = self.node()
        node.write(1, application="tests.kits.application:counter")
        with node.running() as process:
            self.assertNotEqual(node.get("/app/add", "POST", b"13")[0], 200)
            code, out, err = process.wait(PATIENCE), node.output.read_text(), node.errors.read_text()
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
        # Mended: the entry is applied anew.
        node.write(1, application="tests.kits.application:fixed_counter")
        with node.running():
            self.assertEqual(node.get("/app/add", "POST", b"1"), (200, b"14"))
