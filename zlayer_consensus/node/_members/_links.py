"""The health of the links to other members: who is silent or refuses messages, and which links fail or are slow."""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterable, Iterator
from typing import NamedTuple

from twisted.python.failure import Failure

from ...errors import (
    PeerUnreachable,
)
from ...network import (
    INetwork,
    ProposeRequest,
    RpcReply,
    SnapshotChunk,
)
from ...raft import (
    AppendRequest,
    ReadIndexRequest,
    Send,
)
from ...status import Status
from .._base._context import NodeContext, Part
from .._base._log_limit import LogLimit
from .._base._problems import LINK_FAILING, LINK_SLOW, DetectedProblem
from ._address_book import AddressBook
from ._directory import Directory

BULK: dict[type, str] = {
    AppendRequest: "sending entries",
    SnapshotChunk: "sending a snapshot",
    ProposeRequest: "forwarding writes",
}
"""Requests that use separate connections, so they can fail while heartbeats succeed. The values are for the log."""
_SLOW_ROUND_TRIPS = 20
"""After this many slow round trips in a row, the link counts as slow. Fewer may be due to a busy moment, or to a new
TLS connection, which needs three round trips."""


class _Silence:
    """A period in which a peer has accepted no message, and the limit on how often that is logged."""

    __slots__ = ("last", "log_limit")

    def __init__(self, now: float, seconds: float) -> None:
        self.last = now
        self.log_limit = LogLimit(now, seconds)


class _Failures(NamedTuple):
    """A series of failed requests of one kind: when the first and the last one failed, and why the last one did."""

    first: float
    last: float
    reason: str


class Links(Part):
    """Is told how calls have ended, and turns that into log lines and problems. It makes no call itself."""

    def __init__(self, node: NodeContext, network: INetwork, directory: Directory, book: AddressBook) -> None:
        super().__init__(node)
        self._network = network
        self._directory = directory
        self._book = book
        self._refusals: dict[int, str] = {}
        """By node id: what is wrong with the peer's last reply."""
        self._silent: dict[int, _Silence] = {}
        self._failing: dict[tuple[int, str], _Failures] = {}
        """By node id and description in ``BULK``: the kinds of request whose latest attempt got no reply."""
        self._failure_memory_seconds = 6 * node.config.bulk_timeout
        """Seconds after which a failure is forgotten. It may not recur, since writes are forwarded only on demand."""
        self._slow_round_trips: defaultdict[int, int] = defaultdict(int)
        """By node id: how many heartbeats in a row have taken more than a third of their timeout."""
        self._problems.add_check(self._find_problems)

    def transport(self, node_id: int) -> str:
        """Return how requests get to a member; see :meth:`INetwork.transport`."""
        member = self._directory.member(node_id)
        if member is None:
            return ""
        return self._network.transport(self._book.address(member))

    def quic_hint(self, node_ids: Iterable[int]) -> str:
        """Return a sentence to append to a problem with these members, if QUIC may be its cause; else ''."""
        if all(self.transport(node_id) != "quic" for node_id in node_ids):
            return ""
        return '. QUIC is in use: if the network limits the rate of UDP, set transport = "stream"'

    def missing(self) -> set[int]:
        """Return the peers that have recently left the last message unanswered, or refused it."""
        since = self._clock.seconds() - 2 * self._config.election_timeout_max
        silent = {node_id for node_id, silence in self._silent.items() if silence.last >= since}
        return silent | set(self._refusals)

    # Silence and refusals.

    def responded(self, node_id: int) -> None:
        """Note that a peer has accepted a message of the core."""
        self._refusals.pop(node_id, None)
        if self._silent:
            self._end_silence(node_id)

    def log_refusal_once(self, node_id: int, text: str) -> None:
        """Log what is wrong with a peer: once, not at every heartbeat."""
        if self._refusals.get(node_id) != text:
            self._refusals[node_id] = text
            self._log.error("Node {peer} {text}", peer=node_id, text=text)

    def forget_refusal(self, node_id: int, text: str) -> None:
        """Note that ``text`` is no longer what is wrong with a peer."""
        if self._refusals.get(node_id) == text:
            del self._refusals[node_id]

    def log_silence(self, send: Send, what: str, reason: str) -> None:
        """Log that a peer does not respond, or refuses this node for the moment.

        The first line comes after the longest election timeout, others at growing intervals.
        """
        node_id = send.peer
        now = self._clock.seconds()
        limit = self._config.election_timeout_max

        # A follower may send nothing else while it waits for a read index, so its failures are further apart.
        longest_gap = limit
        if isinstance(send.message, ReadIndexRequest):
            longest_gap += self._config.bulk_timeout

        # After a longer gap, a new period of silence starts, unless the old one was logged and so has to be ended.
        silence = self._silent.get(node_id)
        if silence is None or (now - silence.last > longest_gap and not silence.log_limit.logged):
            silence = _Silence(now, limit)
            self._silent[node_id] = silence
        silence.last = now

        # A reason that differs only in its numbers, such as the length of a timeout, does not count as a new one.
        reason_without_numbers = re.sub(r"[\d.]+", "", reason)
        if silence.log_limit.should_log(now, reason_without_numbers):
            self._log.warn(
                "node {peer} {what} {seconds:.0f} s: {reason}",
                peer=node_id,
                what=what,
                seconds=now - silence.log_limit.since,
                reason=reason,
            )

    def _end_silence(self, node_id: int) -> None:
        silence = self._silent.pop(node_id, None)
        if silence is not None and silence.log_limit.logged:
            seconds = self._clock.seconds() - silence.log_limit.since
            self._log.info("node {peer} responds again, after {seconds:.0f} s", peer=node_id, seconds=seconds)

    # Links that fail or are slow.

    def bulk_ended(self, result: RpcReply | Failure, node_id: int, what: str) -> RpcReply | Failure:
        """Record requests that fail although the peer responds to others."""
        now = self._clock.seconds()
        if not isinstance(result, Failure):
            self._failing.pop((node_id, what), None)
        elif isinstance(result.value, PeerUnreachable) and node_id not in self._silent:
            before = self._failing.get((node_id, what))
            if before is None or now - before.last > self._failure_memory_seconds:
                first = now
            else:
                first = before.first
            self._failing[node_id, what] = _Failures(first, now, result.value.reason)
        return result

    def note_round_trip(self, node_id: int, seconds: float) -> None:
        """Count how many heartbeats in a row have taken too long for the timeouts."""
        if seconds > self._config.control_timeout / 3:
            self._slow_round_trips[node_id] += 1
        else:
            self._slow_round_trips[node_id] = 0

    def _find_problems(self, status: Status) -> Iterator[DetectedProblem]:
        yield from self._failing_links(status)
        yield from self._slow_links(status)

    def _failing_links(self, status: Status) -> Iterator[DetectedProblem]:
        """Yield a problem for each kind of request that keeps failing, although the peer responds to others."""
        since = self._clock.seconds() - self._failure_memory_seconds
        for (node_id, what), (first, last, reason) in self._failing.items():
            # Writes are forwarded only to the leader. Entries and snapshots are sent only by the leader.
            if what == BULK[ProposeRequest]:
                is_needed = status.leader_id == node_id
            else:
                is_needed = status.leader_id == status.node_id
            persists = last >= since and last - first >= self._config.election_timeout_max

            if is_needed and persists and node_id not in self._silent:
                task = f"{what} to node {node_id}"
                hint = "" if what == BULK[SnapshotChunk] else self.quic_hint([node_id])  # snapshots use TCP
                text = f"keeps failing at {task}, which responds to other requests: {reason}{hint}"
                yield DetectedProblem(LINK_FAILING, text, task)

    def _slow_links(self, status: Status) -> Iterator[DetectedProblem]:
        """At the leader, yield a problem for each member whose round trips are too long for the timeouts."""
        if status.leader_id != status.node_id:
            return
        limit_ms = self._config.control_timeout * 1000
        for node_id, count in self._slow_round_trips.items():
            if count >= _SLOW_ROUND_TRIPS and status.member(node_id):
                text = (
                    f"has a slow link to node {node_id}: round trips take more than {limit_ms / 3:.0f} ms, and "
                    f"heartbeats and votes time out after {limit_ms:.0f} ms"
                )
                yield DetectedProblem(LINK_SLOW, text, str(node_id))
