"""The log lines that operators look for first: loss of quorum, changes of the leader, changes of the membership."""

from __future__ import annotations

from datetime import UTC, datetime

from twisted.logger import LogLevel

from ...raft import Member, Membership, PeerAlarm, RaftCore, SteppedDown, default_name, has_quorum, majority
from .._context import NodeContext, Part
from .._log_limit import LogLimit
from ..members._address_book import AddressBook
from ..members._peers import Peers

_REASONS = {
    "no_quorum": (LogLevel.warn, "a majority of the voters does not respond"),
    "disk_stalled": (LogLevel.warn, "its disk has not completed a write for {limit:g} s, and the others are ahead"),
    "no_progress": (
        LogLevel.error,
        "the other voters respond to its heartbeats, but its entries do not reach them, so one of them will take over. "
        "Check whether its network link drops large packets (MTU)",
    ),
    "no_voter": (LogLevel.info, "it no longer has a vote"),
    "newer_term": (LogLevel.warn, "{peer} is in a newer term, {term}"),
    "transferred": (LogLevel.info, "it is handing over to {peer}"),
}


class Announcements(Part):
    """Logs each event once, and a lasting condition again and again, at growing intervals."""

    def __init__(self, node: NodeContext, core: RaftCore, book: AddressBook, peers: Peers) -> None:
        super().__init__(node)
        self._core = core
        self._book = book
        self._peers = peers
        self._limit = node.config.election_timeout_max
        self._members = Membership()
        self._checked_at = node.clock.seconds()
        self._wait = self._new_log_limit()
        self._commit_wait: LogLimit | None = None
        self._missing = ""
        """The missing voters at the last time when there were too few for a quorum."""

    def _new_log_limit(self) -> LogLimit:
        """Return a limit that delays the first log line for longer than an election takes."""
        return LogLimit(self._clock.seconds(), 2 * self._limit)

    # The quorum.

    def confirmed(self) -> None:
        """Note that a majority has just confirmed a leader."""
        if self._wait.logged and self._core.leader_id is not None:
            self._log.info(
                "node {node} has a quorum again, after {seconds:.0f} s: {leader} leads in term {term} and takes writes",
                node=self._me.node_id,
                seconds=self._clock.seconds() - self._wait.since,
                leader=self._who(self._core.leader_id),
                term=self._core.term,
            )
        self._wait = self._new_log_limit()

    def check_quorum(self) -> None:
        """Log a loss of quorum that lasts longer than an election takes. Call this about every second."""
        now = self._clock.seconds()
        paused, self._checked_at = now - self._checked_at > self._limit, now
        membership = self._core.membership
        if self._me.node_id not in membership.members or self._lifecycle.leaving or (paused and not self._wait.logged):
            self._wait = self._new_log_limit()
            return
        missing = self._peers.missing() & membership.all_voters
        moved = ""
        if sought_at := self._book.sought_at():
            moved = (
                f"Node {self._me.node_id} is at {self._me.address}, but its cluster looks for it at {sought_at}. "
                f"What to do: {self._book.remedy()}"
            )
        reason = moved or "Enough voters respond, but no leader is confirmed: see their logs"
        if not has_quorum(membership, membership.all_voters - missing):
            who = ", ".join(map(self._who, sorted(missing)))
            self._missing = f"Missing: {who}. {_needed(membership)}"
            reason = f"{self._missing}. {moved}" if moved else self._missing
        elif missing and self._me.node_id not in membership.all_voters:  # a learner calls no member but the leader
            reason = f"Missing: {', '.join(map(self._who, sorted(missing)))}, which led last"
        # If enough voters have come back, an election is under way, which is no news.
        if self._wait.should_log(now, self._missing):
            since = self._wall_clock() - now + self._wait.since
            self._log.error(
                "node {node} has had no quorum since {since} ({seconds:.0f} s), and refuses writes. {reason}",
                node=self._me.node_id,
                since=f"{datetime.fromtimestamp(since, UTC):%Y-%m-%d %H:%M:%S} UTC",
                seconds=now - self._wait.since,
                reason=reason,
            )

    def commit_problem(self) -> str:
        """Return why entries do not commit at this leader, once they have waited for an election timeout; else ''."""
        core = self._core
        if core.commit_wait(self._clock.seconds()) <= self._limit or core.full_members:
            return ""
        durable = {peer: each.match_index for peer, each in core.progress().items()} | {self._me.node_id: core.durable}
        lacking = [str(voter) for voter in sorted(core.membership.all_voters) if durable[voter] < core.last.index]
        return f"writes do not commit, because these voters have not stored them: {', '.join(lacking)}"

    def check_commits(self) -> None:
        """Log that entries do not commit. Call this about every second."""
        now, problem = self._clock.seconds(), self.commit_problem()
        if not problem:
            if self._commit_wait is not None and self._core.leads:
                self._log.info("writes commit again at node {node}", node=self._me.node_id)
            self._commit_wait = None
            return
        self._commit_wait = self._commit_wait or LogLimit(now, 0.0)
        if self._commit_wait.should_log(now, problem):
            self._log.error(
                "node {node} leads, but for {seconds:.0f} s {problem}. Check their disks, and the links to them",
                node=self._me.node_id,
                seconds=self._core.commit_wait(now),
                problem=problem,
            )

    def stepped_down(self, event: SteppedDown) -> None:
        """Log why this node no longer leads."""
        if event.reason == "stopped":
            return
        level, reason = _REASONS[event.reason]
        self._log.emit(
            level,
            "node {node} no longer leads: " + reason,
            node=self._me.node_id,
            peer=self._who(event.peer),
            term=self._core.term,
            limit=self._limit,
        )
        since = self._wait.since
        if event.reason == "no_quorum" and not self._wait.logged and self._clock.seconds() - since >= self._limit:
            self._wait = LogLimit(since, 0.0)  # an election cannot succeed
            self.check_quorum()

    # The members.

    def members(self, committed: Membership) -> None:
        """Log what has changed in the committed configuration. A joint one is skipped: the change is not finished."""
        if committed is self._members or committed.joint or not committed.members:
            return
        before, self._members = self._members, committed
        if not before.members:
            changes = ["the members are " + ", ".join(map(_label, committed.members.values()))]
        else:
            changes = _changes(before, committed)
        for change in changes:
            self._log.info(
                "{change}. Voters: {voters}", change=change, voters=", ".join(map(str, sorted(committed.voters)))
            )

    def fell_back(self, alarm: PeerAlarm) -> None:
        """Log that a peer has lost entries that it had acknowledged."""
        self._log.critical(
            "{peer} had entries up to {match} and now ends at {last}: its log fell back, and it no longer counts "
            "towards a quorum. Stop it, empty its data directory, start it again, and replace the member.",
            peer=self._who(alarm.peer),
            match=alarm.match_index,
            last=alarm.last_index,
        )

    def _who(self, node_id: int) -> str:
        member = self._book.member(node_id)
        return f"node {node_id}" if member is None else _label(member)


def _label(member: Member) -> str:
    name = "" if member.name == default_name(member.node_id) else f" ({member.name})"
    return f"node {member.node_id}{name} at {member.last_address}"


def _needed(membership: Membership) -> str:
    """Say how many voters make a quorum. In a joint configuration, both the old and the new voters need one."""
    if not membership.joint:
        return f"{majority(len(membership.voters))} of {len(membership.voters)} voters are needed"
    quorums = (
        f"{majority(len(voters))} of nodes {', '.join(map(str, sorted(voters)))}"
        for voters in (membership.outgoing, membership.voters)
    )
    return f"The voters are being changed, which needs {' and '.join(quorums)}"


def _changes(before: Membership, after: Membership) -> list[str]:
    """Return the differences between two configurations, one sentence each."""
    changes = []
    for node_id in sorted({*before.members, *after.members}):
        old, new = before.members.get(node_id), after.members.get(node_id)
        if new is None:
            changes.append(f"{_label(before.members[node_id])} was removed from the cluster")
            continue
        votes = node_id in after.voters
        if old is None:
            changes.append(f"{_label(new)} was added to the cluster as a {'voter' if votes else 'learner'}")
            continue
        if votes != (node_id in before.voters):
            changes.append(f"{_label(new)} is a {'voter' if votes else 'learner'} now")
        if new.planned and new.peer_address != old.peer_address:
            changes.append(f"{_label(new)} is to move to {new.peer_address}")
        if new.last_address != old.last_address:
            changes.append(f"{_label(new)} was at {old.last_address} before")
        if new.client_address != old.client_address:
            changes.append(
                f"{_label(new)} has clients at {new.client_address} now, and had them at {old.client_address}"
            )
        if new.name != old.name:
            changes.append(f"{_label(new)} was called {old.name} before")
    for what, was, level in zip(("toolkit level", "application version"), before.levels, after.levels, strict=True):
        if level != was:
            changes.append(f"the cluster works at {what} {level} now; older versions can no longer take part")
    return changes
