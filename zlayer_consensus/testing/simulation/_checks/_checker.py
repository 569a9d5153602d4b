"""The invariants of Raft, checked over all nodes after every step, independently of the node's own code."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from ....network import SnapshotChunk, SnapshotChunkReply
from ....raft import (
    FIRST_LEVELS,
    AppendReply,
    AppendRequest,
    Entry,
    EntryKind,
    FeatureLevels,
    HeartbeatReply,
    HeartbeatRequest,
    LogId,
    LogWrite,
    Membership,
    RaftCore,
    ReadIndexRequest,
    RecoveredState,
    Role,
    SnapshotPoint,
    VoteReply,
    VoteRequest,
)
from ..._node_internals import NodeInternals
from ._evidence import Evidence, quorum
from ._mirror import Copy, Mark, Mirror, mark


class Violation(Exception):
    """An invariant does not hold.

    :param invariant: its name.
    """

    def __init__(self, invariant: str, text: str) -> None:
        super().__init__(f"{invariant}: {text}")
        self.invariant = invariant
        self.text = text


class _Observed:
    """The last known state of a process."""

    __slots__ = (
        "applied",
        "commit",
        "configured",
        "machine",
        "membership",
        "newest",
        "purging",
        "role",
        "snapshot",
        "term",
        "transfer",
    )

    def __init__(self) -> None:
        self.role: Role | None = None
        self.term = 0
        self.commit = 0
        self.applied = 0
        self.machine = 0
        self.membership: Membership | None = None
        """The configuration in effect."""
        self.newest: list[LogId] = []
        """The position of the latest configuration in the log; empty if there is none."""
        self.snapshot: SnapshotPoint | None = None
        self.purging: LogId | None = None
        self.configured: LogId | None = None
        """The position of a new configuration that the node has appended in the current step."""
        self.transfer: tuple[object, float] = None, 0.0
        """The last leadership transfer and its deadline, by the node's clock."""


class Checker:
    """Observes every write, message and state change, and compares them across nodes."""

    def __init__(self) -> None:
        self.committed: list[Mark] = []
        """The committed log, from index 1 on."""
        self.mirrors: dict[int, Mirror] = {}
        self.evidence = Evidence()
        self.configs: dict[LogId, Membership] = {}
        """Every configuration that any node has ever appended, by its position."""
        self._committed_in: list[int] = []
        """The term in which each entry was committed."""
        self._committed_configs: list[LogId] = []
        self.on_configuration: Callable[[int], object] | None = None
        """Called with the id of a node that has just appended a new configuration."""
        self.on_entry: Callable[[Entry, int | None], object] | None = None
        """Called with each entry that a node writes, and the term of the entry before it."""
        self.elections = 0
        self.snapshots = 0
        """How often a node took or received a newer snapshot than it had."""
        self.received = 0
        """How often a node installed a snapshot that it received."""
        self.offered = False
        """Whether a leader has started to send a snapshot."""
        self.raised = 0
        """How often the feature levels were raised."""
        self.violation: Violation | None = None
        """The first violation. It is kept here because the code under test may swallow the exception."""
        self._observed: dict[int, _Observed] = {}
        self._taken: dict[int, int] = {}
        """The last index in the newest snapshot of each node. Unlike ``_observed``, it survives a restart."""
        self._leaders: dict[int, int] = {}
        self._reported: dict[int, FeatureLevels] = {}
        """The highest feature levels that each node has ever reported."""
        self._campaigns: dict[tuple[int, int], LogId] = {}
        """The end of each candidate's log, by (term, candidate)."""
        self._votes: dict[tuple[int, int], int] = {}
        self._known: dict[tuple[int, int], tuple[int, int | None]] = {}
        """The checksum and the term of the predecessor for every entry that any node ever had, by (index, term)."""

    def violated(self, invariant: str, text: str) -> Violation:
        """Record a violation, and return it for the caller to raise."""
        violation = Violation(invariant, text)
        if self.violation is None:
            self.violation = violation
        return violation

    # Events of hosts

    def forget(self, node_id: int) -> None:
        """Forget the log of a node whose disk was wiped or damaged."""
        self._taken.pop(node_id, None)
        self.mirrors[node_id] = Mirror()

    def reverted(self, node_id: int, mirror: Mirror) -> None:
        """Record that the disk of a node that is down has gone back to an earlier log."""
        self._taken.pop(node_id, None)
        self.mirrors[node_id] = mirror

    def started(self, node_id: int) -> None:
        """Record that a process has started."""
        self._observed[node_id] = _Observed()
        self.mirrors.setdefault(node_id, Mirror())

    def died(self, node_id: int) -> None:
        """Record that a process has ended, possibly in the middle of a step."""
        observed = self._observed.get(node_id)
        mirror = self.mirrors.get(node_id)
        if observed is not None and mirror is not None and observed.purging is not None:
            # It was purging entries that it committed in this very step. They will be gone when it starts again.
            latest = mirror.latest
            memberships = [self.configs[position] for position in latest.configs[-1:]]
            memberships += [observed.membership] if observed.membership is not None else []
            self._commit(node_id, observed.commit, observed.purging.index, latest.state.term, tuple(memberships))
        self._observed.pop(node_id, None)

    # Events of log stores

    def opened(self, node_id: int, start: RecoveredState) -> None:
        """Check a log that was recovered at startup."""
        self._require("durability", self.mirrors[node_id].opened(start), f"node {node_id}")

    def written(self, node_id: int, write: LogWrite) -> LogWrite:
        """Check and record a write that a node submits."""
        if node_id not in self._observed:  # it died in the middle of this step, and nothing reaches its disk any more
            return write
        mirror = self.mirrors[node_id]
        latest = mirror.latest
        if write.truncate_after is not None and write.truncate_after < self._own_commit(node_id):
            raise self.violated("commit is final", f"node {node_id} truncates after {write.truncate_after}")
        if write.hard_state is not None:
            old = latest.state
            new = write.hard_state
            if new.term < old.term or (new.term == old.term and old.voted_for not in (0, new.voted_for)):
                raise self.violated("term and vote", f"node {node_id} goes from {old} to {new}")
        mirror.written(write)
        news = False
        for entry in write.entries:
            if entry.kind == EntryKind.CONFIG and entry.id not in self.configs:
                self.configs[entry.id] = Membership.decode(entry.payload)
                self._observed[node_id].configured = entry.id
                news = news or bool(entry.term)
            self._match(node_id, entry, latest.term_at(entry.index - 1))
        if news and self.on_configuration is not None:
            self.on_configuration(node_id)
        return write

    def _match(self, node_id: int, entry: Entry, before: int | None) -> None:
        """Log Matching: entries with equal index and term are equal, and so are their predecessors."""
        key = (entry.index, entry.term)
        value = (mark(entry)[1], before)
        known = self._known.setdefault(key, value)
        if known[0] != value[0] or (None not in (known[1], before) and known[1] != before):
            raise self.violated("log matching", f"node {node_id} has another entry {entry.id}: {value}, not {known}")
        if self.on_entry is not None:
            self.on_entry(entry, before)

    def durable(self, node_id: int, write: LogWrite) -> None:
        """Record that the log store has acknowledged a write."""
        if node_id in self._observed:
            self._require("durability", self.mirrors[node_id].completed(write), f"node {node_id}")
            if write.hard_state is not None and write.hard_state.voted_for == node_id:
                self.evidence.voted(write.hard_state.term, node_id, node_id)

    def read(self, node_id: int, first: int, entries: list[Entry]) -> None:
        """Check entries that were read from the log."""
        mirror = self.mirrors[node_id]
        for number, entry in enumerate(entries):
            # A truncation may be waiting for this read to finish.
            right = (mirror.latest.mark_at(entry.index), mirror.durable.mark_at(entry.index))
            if entry.index != first + number or (mark(entry) not in right and None not in right):
                raise self.violated("durability", f"node {node_id} read another entry {entry.id} at {first + number}")

    def purged(self, node_id: int, upto: LogId) -> None:
        """Record that a node purges entries."""
        self._observed[node_id].purging = upto  # checked later: the commit may belong to the same step

    # Messages

    def message(self, kind: str, sender: int, target: int, message: Any, request: Any = None) -> None:
        """Check a request or a reply as it is sent: everything that it promises must be durable.

        :param kind: ``request`` or ``reply``; other kinds are ignored.
        :param sender: the node that sent the request.
        :param target: the node that the request was sent to.
        :param request: for a reply, the corresponding request.
        """
        if kind == "request":
            self._request(sender, target, message)
        elif kind == "reply":
            self._reply(sender, target, message, request)

    def _request(self, sender: int, target: int, message: Any) -> None:
        if isinstance(message, VoteRequest) and not message.pre_vote:
            self._campaigns[message.term, sender] = message.last
            state = self.mirrors[sender].durable.state
            if (state.term, state.voted_for) != (message.term, sender) and state.term <= message.term:
                raise self.violated(
                    "persist before send", f"node {sender} asks for votes of {message.term} with {state}"
                )
        elif isinstance(message, AppendRequest) and self.mirrors[sender].durable.state.term < message.term:
            raise self.violated("persist before send", f"node {sender} leads term {message.term}, which is not durable")
        elif isinstance(message, HeartbeatRequest):
            self.evidence.heartbeat_sent(message.term, sender, message.round)
        elif isinstance(message, ReadIndexRequest):
            self.evidence.read_index_requested(message.term, sender)
        elif isinstance(message, SnapshotChunk):
            self.offered = True

    def _reply(self, sender: int, target: int, message: Any, request: Any) -> None:
        """Check a reply from ``target`` to ``sender``."""
        durable = self.mirrors[target].durable
        wrong = ""
        if isinstance(message, VoteReply):
            if message.granted and not message.pre_vote:
                self._granted(message.term, target, sender)
        elif isinstance(message, AppendReply):
            if message.success:
                wrong = self._acknowledged(durable, message.match, request)
        elif isinstance(message, HeartbeatReply):
            if message.last_index > durable.last:
                wrong = f"reports last index {message.last_index}, durable is {durable.last}"
            if message.term == request.term:
                self.evidence.heartbeat_acknowledged(message.term, sender, message.round, target)
            self._reported[target] = max(message.levels, self._reported.get(target, message.levels))
        elif isinstance(message, SnapshotChunkReply) and message.status == "installed":
            last = request.last
            if durable.last < last.index:
                wrong = f"has installed the snapshot at {last}, durable is {durable.last}"
        if wrong:
            raise self.violated("persist before send", f"node {target} {wrong}")

    @staticmethod
    def _acknowledged(durable: Copy, match: int, request: AppendRequest) -> str:
        """Return the problem with an acknowledgement: all entries up to ``match`` must be durable, and as sent."""
        if match > durable.last:
            return f"acknowledges {match}, durable is {durable.last}"
        if durable.state.term < request.term:
            return f"acknowledges {match} in term {request.term}, durable is {durable.state}"
        if durable.state.term > request.term:
            return ""  # the request came from a former leader, and its entries may have been replaced since
        for entry in request.entries:
            if entry.index <= match and not durable.covers(entry.index, mark(entry)):
                return f"acknowledges {entry.id}, durable is {durable.mark_at(entry.index)}"
        return ""

    def _granted(self, term: int, voter: int, candidate: int) -> None:
        state = self.mirrors[voter].durable.state
        if state.term <= term and (state.term, state.voted_for) != (term, candidate):
            raise self.violated("persist before send", f"node {voter} votes for {candidate} in {term} with {state}")
        last = self._campaigns.get((term, candidate))
        mine = self.mirrors[voter].latest
        ends = LogId(mine.term_at(mine.last) or 0, mine.last)
        # Entries of this term came from the candidate itself, if it has been elected meanwhile.
        if last is not None and state.term == term > ends.term and ends > last:
            text = f"node {voter}, whose log ends at {ends}, votes in {term} for {candidate}, whose ends at {last}"
            raise self.violated("vote for the newer log", text)
        if self._votes.setdefault((term, voter), candidate) != candidate:
            raise self.violated("one vote", f"node {voter} votes for {candidate} in term {term}, too")
        self.evidence.voted(term, voter, candidate)

    def confirmed(self, what: str, node_id: int, since: int) -> None:
        """Check that a quorum confirmed a linearizable read that a node has served.

        :param since: the value of :attr:`Evidence.moment` when the read started.
        """
        if not self.evidence.confirms(since):
            raise self.violated("read by a quorum", f"node {node_id} served {what}, but no quorum confirmed a leader")

    # Events of state machines

    def applied(self, node_id: int, index: int, restored: bool) -> None:
        """Record that a state machine has applied a command or a timer, or was restored from a snapshot."""
        observed = self._observed[node_id]
        if not restored and index <= observed.machine:
            raise self.violated("apply order", f"node {node_id} applies {index} after {observed.machine}")
        observed.machine = index
        self.received += restored and observed.role is not None

    # Feature levels

    def levels(self, index: int | None = None) -> FeatureLevels:
        """Return the feature levels of the newest committed configuration, or of that in effect at an index."""
        for position in reversed(self._committed_configs):
            if index is None or position.index <= index:
                return self.configs[position].levels
        return FIRST_LEVELS

    def levels_at(self, node_id: int, index: int) -> FeatureLevels:
        """Return the feature levels at an index that a node applies, perhaps in the step in which it commits it."""
        mirror = self.mirrors.get(node_id)
        own = [each for each in mirror.latest.configs if each.index <= index] if mirror is not None else []
        return self.configs[own[-1]].levels if own else self.levels(index)

    # Node state

    def _own_commit(self, node_id: int) -> int:
        observed = self._observed.get(node_id)
        return observed.commit if observed else 0

    def observe(self, node_id: int, internals: NodeInternals) -> None:
        """Check the state of a node after a step."""
        core = internals.core
        if core is None or not internals.running:
            return  # a stopped core still takes input, but none of its output is written or sent
        observed = self._observed[node_id]
        if internals.diverged:
            raise self.violated("digests", f"node {node_id} says that the members' states differ, and they do not")
        term = core.term
        commit = core.commit_index
        applied = internals.applied
        role = core.role
        if term < observed.term or commit < observed.commit or applied < observed.applied:
            before = (observed.term, observed.commit, observed.applied)
            raise self.violated("monotonicity", f"node {node_id} fell from {before} to {(term, commit, applied)}")
        if commit > observed.commit:
            if role is Role.LEADER and core.term_at(commit) not in (term, None):
                text = (
                    f"node {node_id} leads term {term} and commits {commit} of term {core.term_at(commit)} by counting"
                )
                raise self.violated("commit of its own term", text)
            # In the same step it may have appended further configurations, and used any one of them to commit.
            since = observed.newest[0].index if observed.newest else 0
            further = [self.configs[each] for each in self.mirrors[node_id].latest.configs if each.index > since]
            memberships = (observed.membership or core.membership, *further, core.membership)
            self._commit(node_id, observed.commit, commit, term, memberships)
        former = observed.membership
        self._configuration(node_id, observed, core)
        new = role is Role.LEADER and (observed.role is not Role.LEADER or term != observed.term)
        if new:
            self._elected(node_id, term)
            wrong = self.evidence.elected(term, node_id, (former or core.membership, core.membership))
            self._require("election by a quorum", wrong, f"node {node_id}")
        if role is Role.LEADER and (new or core.membership is not former):
            self.evidence.leads(term, node_id, core.membership)
        if observed.purging is not None:
            if observed.purging.index > commit:
                text = f"node {node_id} purges up to {observed.purging}, and commits up to {commit}"
                raise self.violated("purge", text)
            self.mirrors[node_id].purged(observed.purging)
            observed.purging = None
        observed.term = term
        observed.commit = commit
        observed.applied = applied
        observed.role = role
        self._order(node_id, core, applied, internals.installing)
        if transfer := internals.transfer():
            self._transfer(node_id, observed, core, *transfer)

    def _transfer(
        self, node_id: int, observed: _Observed, core: RaftCore, transfer: object, now: float, limit: float
    ) -> None:
        """Check that a leader aborts an overdue transfer, because it refuses proposals meanwhile (H-90)."""
        if transfer is not observed.transfer[0]:
            observed.transfer = transfer, now + limit
        # After a pause, other inputs may come before the tick that is due.
        elif now > observed.transfer[1] and (core.next_wake or now) > now:
            text = f"node {node_id} is still transferring leadership to node {core.transferring} after {limit:g} s"
            raise self.violated("liveness", text)

    def _order(self, node_id: int, core: RaftCore, applied: int, installing: bool) -> None:
        """Check that purged <= snapshot <= applied <= commit <= last, and that no snapshot was lost."""
        snapshot = core.snapshot
        taken = snapshot.last.index if snapshot is not None else 0
        hint = self.mirrors[node_id].latest.state.commit
        last = core.last.index
        former = self._taken.get(node_id, 0)
        ordered = core.purged.index <= taken <= core.commit_index <= last and applied <= core.commit_index
        # While the node installs a snapshot, the state machine is still behind it.
        loaded = taken <= applied or installing
        if not (ordered and loaded and former <= taken and hint <= core.commit_index and core.durable <= last):
            text = (
                f"node {node_id}: purged {core.purged.index}, snapshot {taken} (it had {former}), "
                f"applied {applied}, commit {core.commit_index} ({hint} in its log), "
                f"durable {core.durable}, last {last}"
            )
            raise self.violated("order of indexes", text)
        self._taken[node_id] = taken

    def _configuration(self, node_id: int, observed: _Observed, core: RaftCore) -> None:
        """Check that the newest configuration in the log is in effect, and that a snapshot has that of its index."""
        if observed.configured is not None:
            configured = observed.configured
            observed.configured = None
            wrong = self._change(configured, self.mirrors[node_id].latest.configs, core) if configured.term else ""
            self._require("membership change", wrong, f"node {node_id} appends configuration {configured}")
        newest = self.mirrors[node_id].latest.configs[-1:]
        if core.membership is not observed.membership or newest != observed.newest:
            observed.membership = core.membership
            observed.newest = newest
            if newest and core.membership != self.configs[newest[0]]:
                text = f"node {node_id} uses {core.membership}, and {newest[0]} is {self.configs[newest[0]]}"
                raise self.violated("configuration in effect", text)
        snapshot = core.snapshot
        if snapshot is not observed.snapshot and snapshot is not None:
            self.snapshots += observed.role is not None  # otherwise the node has just started with this snapshot
            observed.snapshot = snapshot
            found = [each for each in self._committed_configs if each.index <= snapshot.last.index]
            if found and snapshot.membership != self.configs[found[-1]]:
                text = f"node {node_id} has {snapshot.membership} at {snapshot.last}, and {found[-1]} is another one"
                raise self.violated("configuration in a snapshot", text)

    def _change(self, configured: LogId, positions: list[LogId], core: RaftCore) -> str:
        """Return the problem with a configuration that a leader has just appended (H-40, J-60, J-67)."""
        if core.term_at(core.commit_index) not in (configured.term, None):
            return "nothing of its term is committed"
        before = [position for position in positions if position.index < configured.index]
        if not before:
            return ""
        old = self.configs[before[-1]]
        new = self.configs[configured]
        ahead = [i for i in new.members if i != core.node_id and self._reported.get(i, FIRST_LEVELS) < new.levels]
        if new.levels != old.levels and ahead:
            return f"the versions go from {old.levels} to {new.levels}, which nodes {ahead} have never reported"
        if before[-1].index > core.commit_index:
            return f"{before[-1]} is not committed"
        if old.outgoing:
            return "" if new.voters == old.voters and not new.outgoing else f"{old} was joint, and {new} follows"
        right = new.outgoing == (old.voters if new.voters != old.voters else frozenset())
        return "" if right else f"voters go from {sorted(old.voters)} to {new}"

    def _commit(self, node_id: int, seen: int, commit: int, term: int, memberships: tuple[Membership, ...]) -> None:
        """Check that newly committed entries are on a quorum, and match what was committed before.

        :param seen: the previous commit index of the node.
        :param memberships: the configurations that the node may have used to count the quorum.
        """
        latest = self.mirrors[node_id].latest
        committed = self.committed
        for index in range(max(seen, latest.base.index) + 1, commit + 1):
            found = latest.mark_at(index)
            if found is None:
                raise self.violated("commit", f"node {node_id} commits {index}, and ends at {latest.last}")
            if index <= len(committed):
                if committed[index - 1] != found:
                    text = f"node {node_id} commits {found} at {index}, where {committed[index - 1]} was committed"
                    raise self.violated("commit is final", text)
                continue
            having = {i for i, mirror in self.mirrors.items() if mirror.durable.covers(index, found)}
            if not any(quorum(membership, having) for membership in memberships):
                voters = [(sorted(each.voters), sorted(each.outgoing)) for each in memberships]
                text = (
                    f"node {node_id} commits {index}, which only {sorted(having)} have; voters and outgoing: {voters}"
                )
                raise self.violated("commit on a quorum", text)
            if index != len(committed) + 1:
                raise self.violated("commit", f"node {node_id} commits {index} after {len(committed)}")
            committed.append(found)
            self._committed_in.append(term)
            position = LogId(found[0], index)
            if position in self.configs:
                former = self.levels()
                levels = self.configs[position].levels
                if levels.toolkit < former.toolkit or levels.application < former.application:
                    text = f"node {node_id} commits {position} with {levels}, and the cluster works at {former}"
                    raise self.violated("versions", text)
                self.raised += bool(self._committed_configs) and levels != former
                self._committed_configs.append(position)
        if commit > len(committed):
            raise self.violated("commit", f"node {node_id} says {commit} is committed, known is {len(committed)}")

    def _elected(self, node_id: int, term: int) -> None:
        self.elections += 1
        other = self._leaders.setdefault(term, node_id)
        if other != node_id:
            raise self.violated("election safety", f"nodes {other} and {node_id} lead term {term}")
        latest = self.mirrors[node_id].latest
        for index in range(latest.base.index + 1, len(self.committed) + 1):
            # A candidate that was paused may learn of its election late, when later terms already have leaders.
            if self._committed_in[index - 1] < term and latest.mark_at(index) != self.committed[index - 1]:
                text = f"node {node_id} leads term {term} without the committed entry {index}"
                raise self.violated("leader completeness", text)

    def _require(self, invariant: str, wrong: str, whom: str) -> None:
        if wrong:
            raise self.violated(invariant, f"{whom}: {wrong}")
