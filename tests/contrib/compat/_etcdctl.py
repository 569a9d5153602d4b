"""The commands of ``etcdctl``, against three members with TLS."""

from __future__ import annotations

import json
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path

from tests.acceptance._harness import STEADY_TIMEOUTS
from tests.contrib.kits.real_nodes.clusters import Store
from tests.kits.real_nodes.clusters import HOST, Etcd, HttpCluster

from ._environment import TIMEOUT, Failed, expect, until


def missing() -> str:
    """Return what this machine lacks, or an empty string."""
    return "" if shutil.which("etcdctl") else "etcdctl is not installed; on Debian and Ubuntu: apt install etcd-client"


@contextmanager
def store_with_tls(directory: Path, etcd: bool) -> Iterator[tuple[HttpCluster, Path]]:
    """Run three members that serve clients with TLS; yield them, and the file of their CA."""
    start = Etcd if etcd else partial(Store, raft=STEADY_TIMEOUTS)
    with start(str(directory), client_tls=True) as store:
        store.wait_ready()
        yield store, directory / "server" / "server" / "authority.pem"


class Etcdctl:
    """Runs ``etcdctl`` with the addresses of all members, and checks its commands."""

    def __init__(self, store: HttpCluster, authority: Path, directory: Path) -> None:
        self._addresses = [f"{HOST}:{store.address(node)[1]}" for node in range(store.nodes)]
        self._urls = [f"https://{address}" for address in self._addresses]
        self._authority = authority
        self._directory = directory
        timeouts = (f"--dial-timeout={TIMEOUT}s", f"--command-timeout={TIMEOUT}s")
        self._command = ["etcdctl", f"--endpoints={','.join(self._urls)}", f"--cacert={authority}", *timeouts]

    def run(self, *arguments: str, typed: str = "", fails: bool = False) -> str:
        """Run a command, and return what it has printed."""
        done = subprocess.run(
            [*self._command, *arguments], input=typed, capture_output=True, text=True, timeout=TIMEOUT, check=False
        )
        if bool(done.returncode) != fails:
            raise Failed(f"{' '.join(arguments)} has exited with {done.returncode}: {done.stdout[-500:]}{done.stderr}")
        return done.stdout + (done.stderr if fails else "")

    def words(self, *arguments: str, typed: str = "") -> list[str]:
        return self.run(*arguments, typed=typed).split()

    def revision(self) -> int:
        return int(json.loads(self.run("get", "none", "--write-out=json"))["header"]["revision"])

    @contextmanager
    def _running(self, name: str, command: list[str]) -> Iterator[Path]:
        """Run a command until the end of the block, and then interrupt it; yield the file of its output."""
        path = self._directory / f"{name}.txt"
        with path.open("wb") as output, subprocess.Popen(command, stdin=subprocess.PIPE, stdout=output) as process:
            try:
                yield path
            finally:
                process.send_signal(signal.SIGTERM)

    def check_keys(self) -> None:
        for key in "abc":
            expect("put", self.words("put", f"k/{key}", key), ["OK"])
        before = self.revision()
        expect("put --prev-kv", self.words("put", "k/a", "z", "--prev-kv"), ["OK", "k/a", "a"])
        expect("get --rev", self.words("get", "k/a", f"--rev={before}"), ["k/a", "a"])
        expect("get --prefix", self.words("get", "k/", "--prefix", "--limit=2"), ["k/a", "z", "k/b", "b"])
        by_value = self.words("get", "k/", "--prefix", "--sort-by=VALUE", "--order=DESCEND", "--print-value-only")
        expect("get --sort-by", by_value, ["z", "c", "b"])
        script = 'value("k/b") = "b"\n\nput k/b x\nget k/b\n\nget k/c\n\n'
        expect("txn", self.words("txn", typed=script), ["SUCCESS", "OK", "k/b", "x"])
        expect("txn", self.words("txn", typed=script), ["FAILURE", "k/c", "c"])
        expect("del --prefix", self.words("del", "k/", "--prefix"), ["3"])
        self.run("compaction", str(self.revision()))
        expect(
            "get after compaction", "has been compacted" in self.run("get", "k", f"--rev={before}", fails=True), True
        )

    def check_watch(self) -> None:
        self.run("put", "w/a", "1")
        command = [*self._command, "watch", "w/", "--prefix", "--prev-kv", f"--rev={self.revision()}"]
        with self._running("watch", command) as output:
            until("watch reports the past", lambda: _words(output) == ["PUT", "w/a", "1"])
            self.run("del", "w/a")
            until("watch reports a deletion", lambda: _words(output)[3:] == ["DELETE", "w/a", "1", "w/a"])

    def check_leases(self) -> None:
        lease = self.words("lease", "grant", "600")[1]
        self.run("put", "leased", "1", f"--lease={lease}")
        expect("lease list", self.words("lease", "list"), ["found", "1", "leases", lease])
        expect("lease timetolive", self.words("lease", "timetolive", lease, "--keys")[-1], "keys([leased])")
        expect("lease keep-alive", self.words("lease", "keep-alive", "--once", lease)[-1], "TTL(600)")
        self.run("lease", "revoke", lease)
        expect("the key of a revoked lease", self.words("get", "leased"), [])

    def _count(self, prefix: str) -> int:
        return len(self.words("get", prefix, "--prefix", "--keys-only"))

    def _check_exclusion(self, name: str, first: list[str], second: list[str]) -> None:
        """Check two commands that print something once they hold a lock, and release it when they are interrupted."""
        with ExitStack() as holder, ExitStack() as waiter:
            held = holder.enter_context(self._running(f"{name}-first", first))
            until(f"the first holds {name}", lambda: _words(held))
            waited = waiter.enter_context(self._running(f"{name}-second", second))
            until(f"the second waits for {name}", lambda: self._count(f"{name}/") == 2)
            time.sleep(1)
            expect(f"the output of the second, while the first holds {name}", _words(waited), [])
            holder.close()
            until(f"the second holds {name}", lambda: _words(waited))
        until(f"{name} is released", lambda: not self._count(f"{name}/"))

    def check_locks(self) -> None:
        self._check_exclusion("lock", *[[*self._command, "lock", "lock"]] * 2)
        self._check_exclusion("election", *([*self._command, "elect", "election", name] for name in ("a", "b")))

    def check_locks_with_our_client(self) -> None:
        options = [f"--endpoints={','.join(self._addresses)}", "--only-endpoints", f"--authority={self._authority}"]
        ours = [sys.executable, "-m", "zlayer_consensus.cli", "kv", "lock", *options, "shared", "--"]
        ours += ["sh", "-c", f"echo held; exec sleep {TIMEOUT}"]
        theirs = [*self._command, "lock", "shared"]
        self._check_exclusion("shared", ours, theirs)
        self._check_exclusion("shared", theirs, ours)

    def check_cluster(self) -> None:
        members = json.loads(self.run("member", "list", "--write-out=json"))["members"]
        expect("member list", sorted(url for each in members for url in each["clientURLs"]), sorted(self._urls))
        statuses = [each["Status"] for each in json.loads(self.run("endpoint", "status", "--write-out=json"))]
        leaders = [each["header"]["member_id"] for each in statuses if each["header"]["member_id"] == each["leader"]]
        expect("the leaders in endpoint status that are members", sum(each["ID"] in leaders for each in members), 1)
        health = json.loads(self.run("endpoint", "health", "--cluster", "--write-out=json"))
        expect("endpoint health", [each["health"] for each in health], [True] * len(self._urls))
        expect("alarm list", self.words("alarm", "list"), [])
        self.run("defrag")


def _words(path: Path) -> list[str]:
    return path.read_text(encoding="utf-8").split()


def run(directory: Path, etcd: bool) -> str:
    """Check the commands, and return the version of etcdctl.

    :raises Failed: at the first command that does not behave as it does with etcd.
    """
    with store_with_tls(directory / "store", etcd) as (store, authority):
        etcdctl = Etcdctl(store, authority, directory)
        etcdctl.check_keys()
        etcdctl.check_watch()
        etcdctl.check_leases()
        etcdctl.check_locks()
        if not etcd:
            etcdctl.check_locks_with_our_client()
        etcdctl.check_cluster()
        return f"version {etcdctl.words('version')[2]}"


def check_performance(directory: Path, etcd: bool) -> str:
    """Run ``check perf``, which puts 150 keys a second for a minute and then deletes them; return its verdicts."""
    with store_with_tls(directory / "store", etcd) as (store, authority):
        printed = Etcdctl(store, authority, directory).run("check", "perf", "--load=s")
    return "; ".join(line.removeprefix("PASS: ") for line in printed.splitlines() if line.startswith("PASS: "))
