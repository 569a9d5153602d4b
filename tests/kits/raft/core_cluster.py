"""A scripted network of cores, in which the test controls messages, disk writes and time.

Nothing happens by itself. The effects of an input put messages on ``wire``, writes on a node's ``disk`` and snapshots
on ``transfers``. ``settle`` processes all of them, and ``advance`` also moves the clock. After every step, the cluster
checks the invariants in ``core_checks``.
"""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from tests.kits.raft.core_checks import Checks
from tests.kits.raft.core_disk import Disk, Image
from zlayer_consensus import ConsensusConfig, raft
from zlayer_consensus.raft import (
    AppendRequest,
    Effects,
    Entry,
    EntryKind,
    HardState,
    Member,
    Membership,
    NewEntry,
    RaftCore,
    Role,
    SendSnapshot,
    SnapshotPoint,
)

__all__ = ["CoreCluster", "Envelope", "Node", "member"]

_BULK = (AppendRequest, raft.ReadIndexRequest)


def member(node_id: int) -> Member:
    """Return the member that a cluster makes for an id."""
    return Member(node_id, bytes([node_id]) * 16, f"n{node_id}:7000", f"n{node_id}:8000")


@dataclass(eq=False)
class Envelope:
    """A message in flight. In a reply, ``in_reply_to`` is the envelope of the request."""

    source: int
    target: int
    message: Any
    epoch: int
    in_reply_to: Envelope | None = None


@dataclass(eq=False)
class Transfer:
    """A snapshot in transfer."""

    source: int
    request: SendSnapshot
    point: SnapshotPoint
    data: list[Entry]
    epoch: int


class Node:
    """One member: a core, a disk and a state machine that keeps every entry it applied."""

    def __init__(self, cluster: CoreCluster, node_id: int) -> None:
        self.cluster = cluster
        self.id = node_id
        self.disk = Disk()
        self.hold_disk = False
        self.hold_apply = False
        self.machine: list[Entry] = []
        self.epoch = 0
        self.random: Callable[[], float] | None = None
        self.options: dict[str, Any] = {}
        """Further arguments for the core at its next start, such as ``levels``."""
        self.up = False
        self.commit = 0
        self.waiting: dict[int, Envelope | None] = {}
        self._forget()

    def _forget(self) -> None:
        self.done: dict[object, Any] = {}
        self.refused: dict[object, Exception] = {}
        self.reads: dict[object, int] = {}
        self.alarms: list[raft.PeerAlarm] = []
        self.changes: list[raft.StateChange] = []
        self.stepped_down: list[raft.SteppedDown] = []
        self.removed = False
        self.log_reads: list[raft.LogRead] = []

    # -- starting and crashing

    def start(self) -> None:
        """Start from what is durable."""
        self._forget()
        self.epoch += 1
        self.disk.crash()
        self.machine = list(self.disk.data)
        self.core = RaftCore(
            node_id=self.id,
            config=self.cluster.config,
            start=self.disk.start(),
            random=self.random or self.cluster.fractions(self.id),
            now=self.cluster.now,
            **self.options,
        )
        self.up = True
        self.commit = self.core.commit_index
        self._apply()

    def restart(self) -> None:
        """Crash and start."""
        self.crash()
        self.start()

    def crash(self) -> None:
        """Lose everything that is not durable, and fail the requests that wait for a reply from this node."""
        self.up = False
        for envelope in self.waiting.values():
            if envelope is not None:
                self.cluster.lose(envelope, after=0.0)
        self.waiting.clear()

    # -- inputs

    def input(self, name: str, *args: Any, **options: Any) -> Any:
        """Call a method of the core with ``now``, execute its effects, and return them."""
        effects = getattr(self.core, name)(*args, self.cluster.now, **options)
        self.cluster.on_step(self, name, args, effects)
        self._execute(effects)
        return effects

    def propose(self, *payloads: bytes, time_ms: int = 0) -> raft.Proposed | None:
        """Propose a batch of commands."""
        effects = self.input("propose", [NewEntry(payload) for payload in payloads], time_ms)
        for refused in effects.refused:
            self.refused["propose"] = refused.error
        proposed: raft.Proposed | None = effects.proposed
        return proposed

    def write(self, *payloads: bytes, seconds: float = 0.0) -> None:
        """Propose a batch, and process all resulting messages and writes.

        :param seconds: how far to advance the clock, because followers learn of the commit only with the next message.
        """
        self.propose(*payloads)
        if seconds:
            self.cluster.advance(seconds)
        else:
            self.cluster.settle()

    def change(self, token: object, change: raft.MembershipChange) -> None:
        """Ask for a membership change."""
        self.input("change_membership", token, change, 0)

    def snapshot(self, index: int | None = None) -> SnapshotPoint:
        """Take a snapshot at ``index`` (what is applied, if not given)."""
        index = len(self.machine) if index is None else index
        last = self.machine[index - 1]
        point = SnapshotPoint(last.id, self.core.membership_at(index), last.time_ms, last.elapsed_ms)
        self.disk.publish(point, self.machine[:index], installed=False)
        self.input("snapshot_taken", point)
        return point

    def sync(self, count: int | None = None) -> None:
        """Make the oldest ``count`` writes durable (by default all), and notify the core."""
        done = self.disk.flush(count)
        if done:
            self.input("persisted", done.seq, done.last)

    def read(self) -> None:
        """Read the oldest entries that the core asked for."""
        request = self.log_reads.pop(0)
        self.input("log_read", request, self.disk.written.serve(request))

    # -- inspection

    @property
    def role(self) -> Role:
        """The core's role."""
        return self.core.role

    @property
    def log(self) -> list[tuple[int, bytes]]:
        """``(term, payload)`` of the commands in the log."""
        return [(e.term, e.payload) for e in self.disk.written.entries if e.kind == EntryKind.COMMAND]

    @property
    def commands(self) -> list[bytes]:
        """The payloads of the commands that were applied."""
        return [entry.payload for entry in self.machine if entry.kind == EntryKind.COMMAND]

    # -- effects

    def _execute(self, effects: Effects) -> None:
        if effects.fatal is not None:
            raise effects.fatal
        cluster = self.cluster
        for persist in effects.persist:
            self.disk.begin(persist)
        for send in effects.send:
            cluster.check_send(self, send.message)
            cluster.wire.append(Envelope(self.id, send.peer, send.message, self.epoch))
        for reply in effects.replies:
            request = self.waiting.pop(reply.token)  # type: ignore[call-overload]  # KeyError: two replies
            cluster.check_backed(self, request, reply.message)
            if request is not None:
                cluster.wire.append(Envelope(self.id, request.source, reply.message, request.epoch, request))
        self.log_reads += effects.log_reads
        for snapshot in effects.snapshots:
            assert self.disk.snapshot is not None
            cluster.transfers.append(Transfer(self.id, snapshot, self.disk.snapshot, list(self.disk.data), self.epoch))
        if effects.commit_index is not None:
            assert effects.commit_index > self.commit, "the commit index fell"
            self.commit = effects.commit_index
        if effects.purge is not None:
            self.disk.purge(effects.purge)
        self.reads.update({read.token: read.index for read in effects.reads})
        self.done.update({done.token: done.value for done in effects.done})
        self.refused.update({refused.token: refused.error for refused in effects.refused})
        self.alarms += effects.alarms
        if effects.change is not None:
            self.changes.append(effects.change)
        if effects.stepped_down is not None:
            self.stepped_down.append(effects.stepped_down)
        self.removed = self.removed or effects.removed
        cluster.check(self)
        self._apply()

    def _apply(self) -> None:
        if self.hold_apply or self.commit <= len(self.machine):
            return
        for entry in self.disk.written.read(len(self.machine) + 1, self.commit):
            self.machine.append(entry)
            self.cluster.check_committed(self, entry)

    def take_snapshot(self, source: int, transfer: Transfer, term: int) -> str:
        """Receive and install a leader's snapshot, and return the core's verdict on it."""
        verdict, effects = self.core.snapshot_offered(source, term, transfer.point.last, self.cluster.now)
        self.cluster.on_step(self, "snapshot_offered", (), effects)
        self._execute(effects)
        if verdict == "accept":
            self.disk.publish(transfer.point, transfer.data, installed=True)
            needs_restore = self.core.needs_install(transfer.point)
            effects = self.core.install(transfer.point, self.cluster.now)
            self.cluster.on_step(self, "install", (), effects)
            if needs_restore:
                self.machine = list(transfer.data)
                self.commit = max(self.commit, len(self.machine))
            self._execute(effects)
        return str(verdict)


class CoreCluster(Checks):
    """Members 1 … ``size``, bootstrapped and started.

    :param leader: the node that wins the first election, or 0 for no election.
    :param logs: instead of the bootstrapped log: by node id, the terms of the commands after the configuration.
    :param terms: the hard state's terms, by node id (else that of the log's last entry).
    :param settings: fields of :class:`ConsensusConfig`.
    """

    def __init__(
        self,
        size: int,
        *,
        leader: int = 0,
        logs: Mapping[int, Sequence[int]] | None = None,
        terms: dict[int, int] | None = None,
        **settings: Any,
    ) -> None:
        super().__init__()
        self.config = ConsensusConfig(**settings)
        self.now = 100.0
        self.wire: list[Envelope] = []
        self.delivered: Counter[type] = Counter()
        self.transfers: list[Transfer] = []
        self.hold_transfers = False
        self.cut_links: set[tuple[int, int]] = set()
        self.loses: Callable[[Envelope], bool] = lambda _: False
        """Returns true for additional messages that are to be lost."""
        self.on_step: Callable[[Node, str, tuple[Any, ...], Effects], None] = lambda *_: None
        """Called for each input of a core, with the name of the method, its arguments and its effects."""
        self._lost: list[tuple[float, Envelope]] = []
        self._tokens = 0
        ids = range(1, size + 1)
        self.membership = Membership.initial(member(node_id) for node_id in ids)
        for node_id in ids:
            node = self.nodes[node_id] = Node(self, node_id)
            if logs is not None:
                of_terms = logs.get(node_id, ())
                entries = [Entry.make(1, 0, EntryKind.CONFIG, self.membership.encode())]
                entries += [
                    Entry.make(index, term, EntryKind.COMMAND, f"{term}-{index}".encode())
                    for index, term in enumerate(of_terms, 2)
                ]
                term = (terms or {}).get(node_id, max(of_terms, default=0))
                node.disk = Disk(Image(HardState(term), entries=entries))
            node.start()
            if logs is None:
                node.input("bootstrap", self.membership)
                node.sync()
        if leader:
            self.elect(leader)

    def __getitem__(self, node_id: int) -> Node:
        return self.nodes[node_id]

    def add_blank(self, node_id: int) -> Node:
        """Start a node with an empty disk."""
        node = self.nodes[node_id] = Node(self, node_id)
        node.start()
        return node

    def fractions(self, node_id: int) -> Callable[[], float]:
        """
        Return a node's random source. Each node's timeouts are in a range of its own, and lower ids time out first.
        """
        source = random.Random(node_id * 7919 + self.nodes[node_id].epoch if node_id in self.nodes else node_id)
        return lambda: ((node_id - 1) % 10 + source.random() / 2) / 10

    # -- messages, writes and time

    def sent(self, kind: type, source: int | None = None, target: int | None = None) -> list[Envelope]:
        """Return the messages of a type that are in flight, oldest first."""
        return [
            e
            for e in self.wire
            if isinstance(e.message, kind) and source in (None, e.source) and target in (None, e.target)
        ]

    def deliver(self, *envelopes: Envelope) -> None:
        """Deliver messages in this order. Those on a cut link, or to a node that is down, are lost."""
        for envelope in envelopes:
            self.wire.remove(envelope)
            target = self.nodes.get(envelope.target)
            if (envelope.source, envelope.target) in self.cut_links or self.loses(envelope):
                self.lose(envelope)
            elif target is None or not target.up:
                self.lose(envelope, after=0.0)
            elif envelope.in_reply_to is None:
                self._tokens += 1
                self.delivered[type(envelope.message)] += 1
                target.waiting[self._tokens] = envelope
                target.input("request", self._tokens, envelope.source, envelope.message)
            elif envelope.epoch == target.epoch:
                target.input("response", envelope.source, envelope.in_reply_to.message, envelope.message)

    def send_request(self, target: int, sender: int, message: raft.Request, *, sync: bool = True) -> Any:
        """Deliver a request that the test has made up, and return the reply, or None if it has not been sent yet."""
        self._tokens += 1
        envelope = Envelope(sender, target, message, -1)
        self[target].waiting[self._tokens] = envelope
        self[target].input("request", self._tokens, sender, message)
        if sync:
            self[target].sync()
        return self.reply_to(envelope)

    def reply_to(self, request: Envelope) -> Any:
        """Remove the reply to a request from the wire and return it, or return None if it has not been sent."""
        for envelope in self.wire:
            if envelope.in_reply_to is request:
                self.wire.remove(envelope)
                return envelope.message
        return None

    def duplicate(self, envelope: Envelope) -> None:
        """Deliver a copy of a request, and discard the reply to the copy."""
        self._tokens += 1
        self[envelope.target].waiting[self._tokens] = None
        self[envelope.target].input("request", self._tokens, envelope.source, envelope.message)

    def drop(self, *envelopes: Envelope) -> None:
        """Lose messages. Each requester is notified when its request times out."""
        for envelope in envelopes:
            self.wire.remove(envelope)
            self.lose(envelope)

    def lose(self, envelope: Envelope, after: float | None = None) -> None:
        """Notify the requester of a lost message after ``after`` seconds, or by default after its timeout."""
        request = envelope.in_reply_to or envelope
        if after is None:
            bulk = isinstance(request.message, _BULK)
            after = self.config.bulk_timeout if bulk else self.config.control_timeout
        self._lost.append((self.now + after, request))

    def time_out(self, kind: type, source: int, target: int) -> None:
        """Time out a node's lost requests of a type now."""
        for item in [item for item in self._lost if isinstance(item[1].message, kind)]:
            if (item[1].source, item[1].target) == (source, target):
                self._lost.remove(item)
                self[source].input("send_failed", target, item[1].message)

    def sync(self) -> None:
        """Complete all log reads, and all writes on disks that are not held, without delivering any message."""
        for node in self.nodes.values():
            while node.up and node.log_reads:
                node.read()
            if node.up and not node.hold_disk:
                node.sync()

    def settle(self) -> None:
        """Deliver, write, read and transfer until nothing is left to do; no time passes."""
        for _ in range(100_000):
            if not self._do_one():
                return
        raise AssertionError("the cluster never becomes idle")

    def _do_one(self) -> bool:
        expired = [item for item in self._lost if item[0] <= self.now]
        for item in expired:
            self._lost.remove(item)
            requester = self[item[1].source]
            if requester.up and requester.epoch == item[1].epoch:
                requester.input("send_failed", item[1].target, item[1].message)
        for node in self.nodes.values():
            if node.up and node.disk.pending and not node.hold_disk:
                node.sync()
                return True
            if node.up and node.log_reads:
                node.read()
                return True
        if self.wire:
            self.deliver(self.wire[0])
            return True
        ended = [] if self.hold_transfers else [self.transfer(transfer) for transfer in list(self.transfers)]
        return bool(expired) or any(ended)

    def transfer(self, transfer: Transfer) -> bool:
        """Deliver a snapshot, and return whether the transfer has ended, which it does once it is durable."""
        source, target = self[transfer.source], self[transfer.request.peer]
        self.transfers.remove(transfer)
        if not source.up or source.epoch != transfer.epoch:
            return True
        links = {(source.id, target.id), (target.id, source.id)}
        last = None
        if target.up and not links & self.cut_links:
            verdict = target.take_snapshot(source.id, transfer, source.core.term)
            if not target.hold_disk:
                target.sync()
            if verdict in ("busy", "accept") and target.core.durable < transfer.point.last.index:
                self.transfers.append(transfer)
                return False
            last = None if verdict == "stale" else transfer.point.last
        source.input("snapshot_sent", transfer.request, last)
        return True

    def advance(self, seconds: float) -> None:
        """Advance the clock, and process everything that becomes due."""
        end = self.now + seconds
        for _ in range(100_000):
            self.settle()
            due = [node.core.next_wake for node in self.nodes.values() if node.up]
            times = [at for at in due if at is not None] + [at for at, _ in self._lost]
            at = max(self.now, min(times, default=end))
            if at > end or not times:
                self.now = end
                return
            self.now = at
            for node in self.nodes.values():
                wake = node.core.next_wake if node.up else None
                if wake is not None and wake <= self.now:
                    node.input("tick")
        raise AssertionError("a node asks for timers without ever letting the clock advance")

    def sleep(self, seconds: float) -> None:
        """Advance the clock without firing any timer."""
        self.now += seconds

    def cut(self, *groups: Iterable[int]) -> None:
        """Leave only the links within each group; without groups, none."""
        sides = [set(group) for group in groups]
        self.cut_links = {
            (a, b) for a in self.nodes for b in self.nodes if a != b and not any({a, b} <= side for side in sides)
        }

    def isolate(self, node_id: int) -> None:
        """Cut all links of one node."""
        self.cut({node_id}, set(self.nodes) - {node_id})

    def cut_link(self, source: int, target: int, *, both: bool = True) -> None:
        """Cut one link, by default in both directions."""
        self.cut_links |= {(source, target), (target, source)} if both else {(source, target)}

    def heal(self) -> None:
        """Restore all links."""
        self.cut_links = set()

    def restart(self) -> None:
        """Let all nodes crash together, and start again."""
        for node in self.nodes.values():
            node.crash()
        for node in self.nodes.values():
            node.start()

    def elect(self, node_id: int, *, settle: bool = True) -> Node:
        """Make a node win an election, after enough time for the others to forget the previous leader.

        :param settle: whether to process what follows, such as the commit of its first entry.
        """
        self.sleep(self.config.election_timeout_min)
        node = self[node_id]
        node.input("campaign")
        while not settle and node.role is not Role.LEADER:
            self.sync()
            self.deliver(self.wire[0])
        if settle:
            self.settle()
        assert node.role is Role.LEADER, f"node {node_id} is {node.role}"
        return node

    def leader(self) -> Node:
        """Return the leader of the highest term."""
        leading = [node for node in self.nodes.values() if node.up and node.role is Role.LEADER]
        assert leading, "there is no leader"
        return max(leading, key=lambda node: node.core.term)
