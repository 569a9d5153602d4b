"""Faults of disks: slow, stalled, full, failing, damaged and lost."""

from __future__ import annotations

from collections.abc import Callable
from random import Random

from ....errors import StorageFailed
from ..._memory_network import MemoryNetwork
from ..._simfs import SimulatedFileSystem
from .._base._context import Context
from .._checks._checker import Checker
from .._checks._quorums import Quorums
from .._machines._cluster import SimulatedCluster
from .._machines._host import Host


class DiskFaults:
    """Faults of disks."""

    def __init__(
        self, context: Context, cluster: SimulatedCluster, network: MemoryNetwork, checker: Checker, quorums: Quorums
    ) -> None:
        self._context = context
        self._cluster = cluster
        self._network = network
        self._checker = checker
        self._quorums = quorums

    def slow(self, random: Random) -> None:
        """Make a disk slow for a while."""
        host = self._cluster.victim(random)
        if host is not None and self._context.knobs.disk_latency and not self._context.knobs.inline_disk:
            self._context.harm("slow disk")
            host.slowdown = random.choice((3.0, 20.0, 100.0))
            self._context.trace("slow disk", f"node {host.node_id}, {host.slowdown:g} times")
            self._context.later(self._context.long_span(random), setattr, host, "slowdown", 1.0)

    def stall(self, random: Random) -> None:
        """Stall a disk for a while, often for longer than an election timeout (S-21)."""
        host = self._cluster.victim(random)
        if host is not None and not self._context.knobs.inline_disk:
            seconds = self._context.long_span(random)
            self._context.harm("stall")
            self._context.trace("stalled disk", f"node {host.node_id} for {seconds:.3f} s")
            host.stalled_until = max(host.stalled_until, self._context.timeline.now + seconds)

    def disk_full(self, random: Random) -> None:
        """Fill a disk for a while, completely or nearly (S-10)."""
        host = self._cluster.victim(random)
        if host is not None:
            self.fill_for_a_while(host, random)

    def fill_for_a_while(self, host: Host, random: Random) -> None:
        """Fill the disk of this host, and make room later."""
        self._fill(host, random)
        self._context.later(self._context.long_span(random), _make_room, host)

    def disks_full(self, random: Random) -> None:
        """Fill all disks at about the same time."""
        for host in list(self._cluster.hosts.values()):
            if host.process is not None and not host.gone:
                self._context.later(self._context.span(random), self._fill, host, random)
                self._context.later(2 * self._context.long_span(random), _make_room, host)

    def _fill(self, host: Host, random: Random) -> None:
        if host.gone:
            return
        self._context.harm("disk full")
        # The node stops once its reserve is used up, too.
        host.expects.add("storage_full")
        host.files.capacity = host.files.used() + random.choice((0, 100, 2000, 20_000))
        self._context.trace("disk full", f"node {host.node_id}")

    def failure(self, random: Random) -> None:
        """Let one operation of a disk fail. The node must stop (S-12), and is started again."""
        host = self._cluster.victim(random)
        if host is None:
            return
        operation = random.choice(("write", "sync", "sync", "rename", "sync_dir", "create", "read", "remove"))
        process = host.process

        def fire(operation: str, path: str) -> None:
            self._context.harm(f"{operation} error")
            self._context.trace("disk error", f"{operation} {path}")
            host.expects.add("storage_failed")
            timeout = 2 * self._context.config.bulk_timeout + 10 * self._context.config.election_timeout_max
            # A node need not stop if it fails to remove an old snapshot, which it retries, or to reserve disk space.
            removal = path.startswith("/state/") and operation in ("rename", "sync_dir", "remove")
            if not (removal or path.endswith("/snap/reserve")):
                self._context.later(timeout, must_have_stopped, operation, path)
            raise StorageFailed(operation, path, "Input/output error")

        def must_have_stopped(operation: str, path: str) -> None:
            if host.process is process and process is not None and not process.stopped and host.awake:
                text = f"node {host.node_id} continues after {operation} of {path} failed"
                raise self._checker.violated("stop", text)

        host.arm((operation,), random.choice((1, 1, random.randint(1, 8))), fire)

    def lost_tail(self, random: Random) -> None:
        """Damage the last records of a stopped node: it must not take them for an unfinished write (S-02)."""
        host = self.expendable_host(random)
        if host is None or host.when_down is not None:
            return
        self._quorums.lose(host.node_id, "damaged")

        def flip(orderly: bool) -> None:
            logs = [path for path, _ in host.files.files() if path.endswith(".seg")]
            if not orderly or not logs:
                self._quorums.found(host.node_id)
                return
            path = max(logs)
            used = len(host.files.peek(path, 0, 1 << 30).rstrip(b"\0"))
            self._flip(host, random, path, max(0, used - random.choice((1, 500, 2000, 8000))), "lost tail")
            host.restart(self._context.span(random))

        host.when_down = flip
        self._cluster.shut_down(host)

    def _is_member(self, host: Host) -> bool:
        return host.own_disk is None and host.node_id in self._quorums.committed().members

    def rot(self, random: Random) -> None:
        """Flip a bit on the disk of a stopped node: the node must refuse to start, or work correctly (S-02 to S-04)."""
        host = self.expendable_host(random)
        if host is None or host.when_down is not None or host.process is None:
            return
        self._quorums.lose(host.node_id, "damaged")

        def flip(orderly: bool) -> None:
            self._flip_a_bit(host, random, "bit rot", whole=orderly)
            if orderly:
                host.restart(self._context.span(random))

        host.when_down = flip
        self._cluster.shut_down(host)

    def rot_while_running(self, random: Random) -> None:
        """Flip a bit on the disk of a running node: whatever reads it must detect it (S-02, S-13)."""
        host = self.expendable_host(random)
        if host is not None and host.when_down is None:
            self._quorums.lose(host.node_id, "damaged")
            self._flip_a_bit(host, random, "bit rot while running", whole=False)

    def _flip_a_bit(self, host: Host, random: Random, what: str, *, whole: bool) -> None:
        """Damage one of a node's files.

        :param whole: whether everything on the disk is durable. Otherwise unfinished files are left alone, and so is
            the segment that is being written: damage to its last record can look like the remains of a crash
            (docs/internals/storage-format.rst).
        """
        files = [(path, size) for path, size in host.files.files() if size]
        logs = [file for file in files if file[0].endswith(".seg")]
        if not whole:
            logs = logs[:-1]
            files = logs + [file for file in files if "/snap/" in file[0] and ".tmp" not in file[0]]
        if not files:
            self._quorums.found(host.node_id)
            return
        path, size = random.choice(logs if logs and random.random() < 0.5 else files)
        # Most bytes are zeros, since the segments are allocated in advance.
        tries = [random.randrange(size) for _ in range(random.choice((1, 50)))]
        offset = next((each for each in tries if host.files.peek(path, each, 1) != b"\0"), tries[0])
        self._flip(host, random, path, offset, what)

    def _flip(self, host: Host, random: Random, path: str, offset: int, what: str) -> None:
        """Flip a bit, which the node must notice if it reads it."""
        byte = host.files.peek(path, offset, 1)[0]
        host.files.corrupt(path, offset, bytes([byte ^ (1 << random.randrange(8))]))
        self._context.harm(what)
        self._context.trace(what, f"node {host.node_id}, {path} at {offset}")
        host.expects.add("storage_corrupt")

    def expendable_host(self, random: Random) -> Host | None:
        """Choose a running member whose permanent loss the cluster can tolerate."""
        hosts = [
            host
            for host in self._cluster.hosts.values()
            if host.process is not None and host.process.ready and not host.gone and self._is_member(host)
            if self._quorums.can_lose(host.node_id) and host.node_id not in self._quorums.lost
        ]
        return random.choice(hosts) if hosts else None

    def wipe(self, random: Random) -> None:
        """Restart a machine with an empty disk: its node must be refused (H-29). The old disk may come back later."""
        host = self.expendable_host(random)
        if host is None or self._context.config.replace_lost:  # then it would not be refused
            return
        self._quorums.lose(host.node_id, "wiped")
        self._context.harm("wipe")
        self._context.trace("wipe", f"node {host.node_id}")
        host.kill()
        host.own_disk = host.files
        host.files = SimulatedFileSystem()
        host.at_start.clear()
        host.restart(self._context.span(random))
        again: Callable[[], object] = random.choice((lambda: self.restore(host, random), lambda: self.retire(host)))
        self._context.later(self._context.long_span(random) * 2, again)

    def lost_disk(self, random: Random) -> None:
        """Start a machine with an empty disk at a member's address: the leader must replace the member.

        Sometimes the original machine comes back meanwhile, either before or after it was replaced.
        """
        host = self.expendable_host(random)
        if host is None or host.when_down is not None or host.node_id + 1000 in self._cluster.hosts:
            return
        member = self._quorums.committed().members.get(host.node_id)
        if member is not None and member.peer_address not in host.addresses:
            return  # the leader does not know where the machine is, so an operator has to replace the member
        old = host.node_id
        new = host.node_id + 1000
        self._quorums.lose(old, "lost")
        self._context.harm("lost disk")
        self._context.trace("lost disk", f"node {old}")
        host.kill()
        host.gone = "lost"
        host.at_start.clear()
        successor = self._cluster.add_successor(host)
        self._network.aliases.update(dict.fromkeys(host.addresses, successor.address))
        # The leader may replace the member at any time.
        self._quorums.changing(lambda voters: voters - {old} | {new} if old in voters else voters, float("inf"))
        successor.restart(self._context.span(random))
        if random.random() < 0.3:
            self._context.later(self._context.long_span(random), self._return, host, successor)

    def _return(self, host: Host, successor: Host) -> None:
        """Bring a lost machine back, and remove its successor permanently."""
        self._context.count("lost disk back")
        self._context.trace("old disk", f"node {host.node_id}")
        successor.kill()
        successor.gone = "withdrawn"
        self._quorums.lose(successor.node_id, "withdrawn")
        for address in host.addresses:
            del self._network.aliases[address]
        host.gone = ""
        host.start()

    def restore(self, host: Host, random: Random) -> None:
        """Give a machine its own disk back."""
        if host.own_disk is None or host.gone:
            return
        host.kill()
        host.files = host.own_disk
        host.own_disk = None
        self._quorums.found(host.node_id)
        self._context.count("old disk back")
        self._context.trace("old disk", f"node {host.node_id}")
        host.restart(self._context.span(random))

    def retire(self, host: Host) -> None:
        """Permanently retire a machine that runs on another disk, together with its own disk."""
        if host.own_disk is not None:
            host.kill()
            host.gone = host.gone or "wiped"
            self._context.trace("gone", f"node {host.node_id}")


def _make_room(host: Host) -> None:
    host.files.capacity = None
