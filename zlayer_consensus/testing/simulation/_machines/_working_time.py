"""Checks the cluster time against real time, and against the time for which the cluster has worked."""

from __future__ import annotations

from collections.abc import Callable

from ....raft import Entry, HeartbeatReply, LogId, Role
from .._base._context import Context
from .._checks._checker import Checker
from .._checks._evidence import quorum
from ._host import Host, Process


class WorkingTime:
    """Measures the *working time*, in which a majority responded to a leader. Cluster time must not exceed it.

    An outage counts as two maximum election timeouts: the nodes may count one, and the last replies before the outage
    may have been in transit for another.

    :param checker: records violations.
    """

    def __init__(self, context: Context, checker: Checker) -> None:
        self._timeline = context.timeline
        self._config = context.config
        self._checker = checker
        self._limit = context.config.election_timeout_max
        self._rate = 1000 * (1 + (context.knobs.drift or 0.05))
        self._seconds = self._seen = 0.0
        self._leads = (0, 0)
        self._rounds: dict[int, int] = {}
        self._skipped = 0.0
        """Seconds that count as real time, although they were not simulated."""
        self._entries: dict[LogId, tuple[int, float]] = {}
        """For each entry: its cluster time, and the minimum of cluster time minus real time up to it, both in ms."""
        self._sessions: dict[int, float] = {}
        """For each session, ``least_ms`` at the time of its last use."""
        self.registrations: float = 0
        """An upper bound for the number of sessions."""
        self.on_skip: Callable[[float], object] = lambda _: None
        """Called with the seconds of each :meth:`skip`."""

    @property
    def least_ms(self) -> float:
        """A lower bound for the time that the cluster has worked, in milliseconds."""
        return self._seconds * self._rate

    @property
    def most_ms(self) -> float:
        """The upper bound, which the cluster time must not exceed."""
        since = min(self._timeline.now - self._seen, self._limit)
        return (self._seconds + since + 3 * self._limit) * self._rate

    def heartbeat_acknowledged(self, host: Host, voter: int, reply: HeartbeatReply) -> None:
        """Record that a member replies to a heartbeat of the leader on ``host``, in the leader's term."""
        leader = host.node_id
        core = host.process.internals.core if host.process is not None else None
        if core is None or (reply.term, leader) < self._leads:
            return
        if (reply.term, leader) != self._leads:
            self._leads = (reply.term, leader)
            self._rounds = {}
        self._rounds[voter] = max(reply.round, self._rounds.get(voter, 0))
        nodes = {leader, *(each for each, latest in self._rounds.items() if latest >= reply.round)}
        if quorum(core.membership, nodes):
            self._works()

    def _works(self) -> None:
        now = self._timeline.now
        self._seconds += now - self._seen if now - self._seen <= self._limit else 2 * self._limit
        self._seen = now

    def skip(self, seconds: float) -> None:
        """Let the nodes count more time than is simulated: a clock has jumped, or an idle period was cut short."""
        self._seconds += seconds
        self._skipped += seconds
        self.on_skip(seconds)

    def observe(self, process: Process) -> None:
        """Count working time if the node is the leader and forms a majority by itself."""
        core = process.internals.core
        if core is not None and core.role is Role.LEADER and quorum(core.membership, {process.host.node_id}):
            self._works()

    def appended(self, entry: Entry, previous_term: int | None) -> None:
        """Check the cluster time of an entry when it is first written or sent, which is when it was appended.

        Since any earlier entry of its log, the cluster time has advanced by no more than real time, plus 1 ms.
        """
        if entry.id in self._entries:
            return
        elapsed_ms = entry.elapsed_ms
        lead = elapsed_ms - (self._timeline.now + self._skipped) * self._rate
        previous_ms, least = self._entries.get(LogId(previous_term or 0, entry.index - 1), (0, lead))
        self._entries[entry.id] = elapsed_ms, min(lead, least)
        if elapsed_ms < previous_ms:
            problem = f"after an entry with {previous_ms} ms"
        elif lead > least + 1.001:
            problem = f"{lead - least:.0f} ms more than real time allows since an earlier entry"
        elif elapsed_ms > self.most_ms:
            problem = f"and the cluster has worked for {self.most_ms:.0f} ms at the most"
        else:
            return
        raise self._checker.violated("cluster time", f"entry {entry.id} has the time {elapsed_ms} ms, {problem}")

    def used(self, session: int, since_ms: float) -> None:
        """Record that a client has used a session, no earlier than the working time ``since_ms``."""
        self._sessions[session] = max(since_ms, self._sessions.get(session, 0.0))

    def expired(self, session: int) -> None:
        """Check that a session that was reported as expired could have expired."""
        config = self._config
        idle = self.most_ms - self._sessions.get(session, 0.0)
        if idle < config.session_ttl_ms and self.registrations <= config.max_sessions:
            text = (
                f"session {session} has expired after {idle:.0f} ms at the most, and lives for {config.session_ttl_ms}"
            )
            raise self._checker.violated("cluster time", text)
