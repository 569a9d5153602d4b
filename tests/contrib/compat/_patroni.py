"""Patroni with two PostgreSQL servers, configured as in ``postgresql.rst``, through a series of failures.

A client inserts rows all the time. In each step, the leader of the store is killed, too. No acknowledged row may be
lost, and the primary may change only when a step calls for it.
"""

from __future__ import annotations

import json
import os
import shutil
import signal
import subprocess
import threading
import time
from base64 import b64decode, b64encode
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from itertools import count, groupby
from pathlib import Path

from tests import DOCS
from tests.kits.real_nodes.clusters import HOST, HttpCluster, request_json, wait_for
from tests.kits.real_nodes.postgresql import program
from tests.kits.system import free_ports

from ._environment import ENVIRONMENT, PYTHON, TIMEOUT, Failed, until

TTL = 30
"""Seconds for which the primary's lock lasts: Patroni's default."""
PASSWORD = "only-for-this-test"

SANDBOX = [
    *("unshare", "--user", "--map-user=65534", "--map-group=65534"),
    *("--ipc", "--pid", "--mount-proc", "--fork", "--kill-child"),
]
"""Runs a member as if on its own machine: all its processes end with the first one, and it is never root, which
PostgreSQL refuses."""


def sandbox_missing() -> str:
    """Return what this machine lacks for :data:`SANDBOX`, or an empty string."""
    if not all(map(shutil.which, ("unshare", "ip", "openssl"))):
        return "it needs Linux; on Debian and Ubuntu also: apt install util-linux iproute2 openssl"
    done = subprocess.run([*SANDBOX, "true"], capture_output=True, text=True, check=False)
    return f"it needs user namespaces, which containers may lack: {done.stderr.strip()}" if done.returncode else ""


class Member:
    """A Patroni process and its PostgreSQL server."""

    def __init__(self, directory: Path, store: dict[str, object]) -> None:
        self.name = directory.name
        self.log = directory / "log.txt"
        self._config = directory / "config"
        self._port, self._api = free_ports(2)
        self._process: subprocess.Popen[bytes] | None = None
        settings = {
            "name": self.name,
            "etcd3": store,
            "restapi": {"listen": f"{HOST}:{self._api}", "connect_address": f"{HOST}:{self._api}"},
            "bootstrap": {"dcs": {"ttl": TTL, "loop_wait": 2}},
            "postgresql": {
                "listen": f"{HOST}:{self._port}",
                "connect_address": f"{HOST}:{self._port}",
                "bin_dir": str(program("postgres")).removesuffix("/postgres"),
                "data_dir": str(directory / "data"),
                "pgpass": str(directory / "pgpass"),
                "authentication": {user: {"password": PASSWORD} for user in ("superuser", "replication")},
                # A killed server would leave its segments in /dev/shm.
                "parameters": {"unix_socket_directories": "", "dynamic_shared_memory_type": "mmap"},
            },
        }
        self._config.mkdir(parents=True)
        shutil.copy(DOCS / "deploy" / "contrib" / "patroni.yml", self._config)
        # Patroni reads the files in alphabetical order, and the last one wins.
        (self._config / "test.yml").write_text(json.dumps(settings), encoding="utf-8")

    def start(self) -> None:
        with self.log.open("ab") as log:
            self._process = subprocess.Popen(
                [*SANDBOX, PYTHON, "-m", "patroni", self._config],
                cwd=self._config,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )

    def signal(self, number: int) -> None:
        """Send a signal to Patroni. PostgreSQL is in another process group."""
        assert self._process is not None
        os.killpg(self._process.pid, number)

    def kill(self) -> None:
        """End Patroni and PostgreSQL at once."""
        if self._process is not None:
            with suppress(ProcessLookupError):
                self.signal(signal.SIGKILL)
            self._process.wait()
            self._process = None

    def has_role(self, role: str) -> bool:
        """Return whether Patroni's health check for a role, ``primary`` or ``synchronous``, succeeds."""
        if self._process is not None and self._process.poll() is not None:
            raise Failed(f"Patroni of {self.name} has ended with exit code {self._process.returncode}")
        return bool(request_json((HOST, self._api), f"/{role}"))

    def patronictl(self, *arguments: str) -> None:
        command = [str(ENVIRONMENT / "bin" / "patronictl"), "--config-file", str(self._config), *arguments]
        done = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT, check=False)
        if done.returncode:
            raise Failed(f"patronictl {arguments[0]}: {done.stdout}{done.stderr}")

    def sql(self, statement: str) -> list[str] | None:
        """Return the rows of a statement, or None if it has failed or its outcome is unknown."""
        server = f"postgresql://postgres:{PASSWORD}@{HOST}:{self._port}/postgres"
        command = [str(program("psql")), "--no-psqlrc", "--no-align", "--tuples-only", "--command", statement, server]
        try:
            done = subprocess.run(command, capture_output=True, text=True, timeout=20, check=True)
        except subprocess.SubprocessError:
            return None
        return done.stdout.splitlines()


class Writer(threading.Thread):
    """Offers rows to both servers in turn. If both were primaries, their acknowledgements would alternate."""

    def __init__(self, *members: Member) -> None:
        super().__init__(daemon=True)
        self.acknowledged: list[tuple[str, Member]] = []
        self._members = members
        self._stopping = threading.Event()

    def run(self) -> None:
        for row in count():
            member = self._members[row % len(self._members)]
            if member.sql(f"INSERT INTO written VALUES ({row})") is not None:
                self.acknowledged.append((str(row), member))
            if self._stopping.wait(0.25):
                return

    def wait_for_row(self, member: Member) -> None:
        """Wait until a server acknowledges another row."""
        before = len(self.acknowledged)
        until(f"a write at {member.name}", lambda: any(by is member for _, by in self.acknowledged[before:]))

    def stop(self) -> None:
        self._stopping.set()
        self.join()


class Scenario:
    """The steps.

    :param store: a cluster that requires TLS from its clients.
    :param authority: the file with the certificate of its CA.
    :param user: the name with which Patroni authenticates. The password is the store's token.
    """

    def __init__(self, store: HttpCluster, authority: Path, user: str, directory: Path) -> None:
        self._store = store
        settings: dict[str, object] = {
            "hosts": ["{}:{}".format(*store.address(node)) for node in range(store.nodes)],
            "cacert": str(authority),
            "username": user,
            "password": store.token,
        }
        self._first, self._second = (Member(directory / name, settings) for name in ("pg-1", "pg-2"))
        self._writer = Writer(self._first, self._second)

    def run(self) -> str:
        """Run all steps, and return a summary.

        :raises Failed: with the end of Patroni's logs.
        """
        first, second = self._first, self._second
        with ExitStack() as cleanup:
            cleanup.callback(first.kill)
            cleanup.callback(second.kill)
            try:
                first.start()
                until("the first primary", lambda: first.has_role("primary"))
                until("the table", lambda: first.sql("CREATE TABLE IF NOT EXISTS written (id int)") is not None)
                self._writer.start()
                cleanup.callback(self._writer.stop)
                second.start()
                self._settle(first, second)
                self._outlast_election(first, second)
                self._switch_over(first, second)
                self._lose_lock(second, first)
                self._kill_primary(second, first)
                return self._verify([first, second, first])
            except Failed as error:
                logs = [member.log for member in (first, second) if member.log.exists()]
                ends = [f"--- {log}\n{log.read_text(encoding='utf-8', errors='replace')[-5000:]}" for log in logs]
                raise Failed("\n".join([str(error), *ends])) from None

    @contextmanager
    def _step(self, name: str) -> Iterator[None]:
        """Kill the leader of the store, and start it again after the step."""
        print(f"patroni: {name}", flush=True)
        leader = self._store.leader()
        os.kill(self._store.pid(leader), signal.SIGKILL)
        yield
        self._store.restart(leader)
        self._store.wait_ready()

    def _value(self, key: str) -> str | None:
        """Return one of Patroni's keys: empty if it does not exist, and None if no node responds."""
        request = {"key": b64encode(f"/service/main/{key}".encode()).decode()}
        for node in range(self._store.nodes):
            if response := request_json(
                self._store.address(node), "/v3/kv/range", request, tls=True, token=self._store.token
            ):
                return "".join(b64decode(each["value"]).decode() for each in response.get("kvs", []))
        return None

    def _settle(self, primary: Member, standby: Member) -> None:
        """Wait until the primary takes writes, and the standby could take over."""

        def synchronous() -> bool:
            # The health check alone may still show the roles of before the step.
            recorded = json.loads(self._value("sync") or "{}")
            return (
                (recorded.get("leader"), recorded.get("sync_standby")) == (primary.name, standby.name)
                and primary.sql("SELECT sync_state FROM pg_stat_replication") == ["sync"]
                and standby.has_role("synchronous")
            )

        until(f"{primary.name} as the primary", lambda: primary.has_role("primary"))
        until(f"{standby.name} as the synchronous standby", synchronous)
        self._writer.wait_for_row(primary)

    def _outlast_election(self, primary: Member, standby: Member) -> None:
        with self._step("the store elects another leader"):
            # Patroni demotes a primary by restarting it.
            started = wait_for(lambda: primary.sql("SELECT pg_postmaster_start_time()"))
            time.sleep(TTL + 5)
            if wait_for(lambda: primary.sql("SELECT pg_postmaster_start_time()")) != started:
                raise Failed("the primary was demoted while the store had a majority")
        self._settle(primary, standby)

    def _switch_over(self, primary: Member, standby: Member) -> None:
        with self._step("switchover"):
            primary.patronictl("switchover", "--leader", primary.name, "--candidate", standby.name, "--force")
            self._settle(standby, primary)

    def _lose_lock(self, primary: Member, standby: Member) -> None:
        """Suspend Patroni until its lease has expired. The primary must notice, and take the lock again."""
        standby.signal(signal.SIGSTOP)
        primary.signal(signal.SIGSTOP)
        with self._step("the lock expires"):
            until("the expiry of the lock", lambda: self._value("leader") == "")
            primary.signal(signal.SIGCONT)
            until("a new lock", lambda: self._value("leader") == primary.name)
            standby.signal(signal.SIGCONT)
            self._settle(primary, standby)

    def _kill_primary(self, primary: Member, standby: Member) -> None:
        with self._step("the primary is killed"):
            primary.kill()
            self._writer.wait_for_row(standby)
        primary.start()
        self._settle(standby, primary)

    def _verify(self, expected: list[Member]) -> str:
        """Check that exactly these servers were the primary, in this order, and that both have every row."""
        self._writer.stop()
        primaries = [member.name for member, _ in groupby(by for _, by in self._writer.acknowledged)]
        if primaries != [member.name for member in expected]:
            raise Failed(f"writes were acknowledged by {', then '.join(primaries)}")
        rows = {row for row, _ in self._writer.acknowledged}
        members = (self._first, self._second)
        until(
            "every acknowledged row at both servers",
            lambda: all(rows <= set(member.sql("SELECT id FROM written") or []) for member in members),
        )
        return f"{len(rows)} acknowledged rows, none lost, one primary at a time"
