"""The log lines that operators look for first: loss of quorum, changes of the leader, changes of the membership."""

from __future__ import annotations

from datetime import UTC, datetime

from twisted.logger import LogLevel

from ...raft import Member, Membership, PeerAlarm, RaftCore, SteppedDown, default_name, has_quorum, majority
from .._base._context import NodeContext, Part
from .._base._problems import NO_QUORUM, TOKEN_UNUSABLE, DetectedProblem
from .._members._address_book import AddressBook
from .._members._peers import Peers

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


class EventLog(Part):
    """Logs each event once, and reports the loss of the quorum as a problem."""

    def __init__(self, node: NodeContext, core: RaftCore, book: AddressBook, peers: Peers) -> None:
        super().__init__(node)
        self._core = core
        self._book = book
        self._peers = peers
        self._limit = node.config.election_timeout_max
        self._members = Membership()
        self._checked_at = self._confirmed_at = node.clock.seconds()

    # The quorum.

    def confirmed(self) -> None:
        """Note that a majority has just confirmed a leader."""
        self._confirmed_at = self._clock.seconds()
        self._problems.resolve(NO_QUORUM)

    def check_quorum(self, seconds: float) -> None:
        """Report a loss of quorum if no leader was confirmed for ``seconds``. Call this about every second.

        No report begins while this member follows a leader. It would have forgotten a silent leader, and a leader
        without a quorum steps down, so only this member's own requests are late or lost. A report that has begun lasts
        until a leader is confirmed.
        """
        follows = self._core.leader_id not in (None, self._me.node_id)
        now = self._clock.seconds()
        is_lost = self._problems.has(NO_QUORUM)
        paused = now - self._checked_at > self._limit
        self._checked_at = now
        if self._me.node_id not in self._core.membership.members or self._lifecycle.leaving or (paused and not is_lost):
            self._confirmed_at = now
            self._problems.forget(NO_QUORUM)
        elif is_lost or (now - self._confirmed_at >= seconds and not follows):
            self._report_no_quorum()

    def _report_no_quorum(self) -> None:
        membership = self._core.membership
        missing = self._peers.missing() & membership.all_voters
        who = ", ".join(map(self.who, sorted(missing)))
        reason = "Enough voters respond, but no leader is confirmed"
        if self._problems.has(TOKEN_UNUSABLE):
            reason = "It cannot use the members' token"
        elif not has_quorum(membership, membership.all_voters - missing):
            reason = f"Missing: {who}. {_needed(membership)}"
        elif missing and self._me.node_id not in membership.all_voters:  # a learner calls no member but the leader
            reason = f"Missing: {who}, which led last"
        seconds = self._clock.seconds() - self._confirmed_at
        since = f"{datetime.fromtimestamp(self._wall_clock() - seconds, UTC):%Y-%m-%d %H:%M:%S} UTC"
        text = f"has had no quorum since {since} ({seconds:.0f} s), and refuses writes. {reason}"
        self._problems.report(DetectedProblem(NO_QUORUM, text))

    def commit_problem(self) -> str:
        """Return why entries do not commit at this leader, once they have waited for an election timeout; else ''."""
        core = self._core
        if core.commit_wait(self._clock.seconds()) <= self._limit or core.full_members:
            return ""
        durable = {peer: each.match_index for peer, each in core.progress().items()} | {self._me.node_id: core.durable}
        lacking = [voter for voter in sorted(core.membership.all_voters) if durable[voter] < core.last.index]
        who = ", ".join(map(str, lacking))
        return f"writes do not commit, because these voters have not stored them: {who}{self._peers.quic_hint(lacking)}"

    def stepped_down(self, event: SteppedDown) -> None:
        """Log why this node no longer leads."""
        if event.reason == "stopped":
            return
        level, reason = _REASONS[event.reason]
        self._log.emit(
            level,
            "node {node} no longer leads: " + reason,
            node=self._me.node_id,
            peer=self.who(event.peer),
            term=self._core.term,
            limit=self._limit,
        )
        if event.reason == "no_quorum":
            self.check_quorum(self._limit)  # sooner than usual, because an election cannot succeed

    # The members.

    def members(self, committed: Membership) -> None:
        """Log what has changed in the committed configuration. A joint one is skipped: the change is not finished."""
        if committed is self._members or committed.joint or not committed.members:
            return
        before = self._members
        self._members = committed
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
            "{peer} had entries up to {match} and now ends at {last}: its log fell back",
            peer=self.who(alarm.peer),
            match=alarm.match_index,
            last=alarm.last_index,
        )

    def who(self, node_id: int) -> str:
        """Return a member's id, name and address, for messages."""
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
        old = before.members.get(node_id)
        new = after.members.get(node_id)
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
