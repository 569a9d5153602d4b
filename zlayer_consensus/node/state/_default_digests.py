"""The digest that a ``FunctionStateMachine`` has by default: a hash of the whole state, at entries that ask for one.

Hashing costs as much as the state is large. So the leader names the indexes with ``DIGEST`` entries, and only as often
as it needs them. This digest never stops a member: during an upgrade, the majority may be the side that is wrong.
"""

from __future__ import annotations

from collections import deque
from dataclasses import replace

from twisted.internet.defer import CancelledError, Deferred
from twisted.python.failure import Failure

from ...errors import ConversionError
from ...network import DigestAt, DigestReply, DigestRequest
from ...raft import EntryKind, NewEntry, RaftCore
from .._context import NodeContext
from .._driver import Driver
from ..members._peers import Peers
from ._applied import AppliedState
from ._digest_comparison import Verdict, compare
from ._digests import Digests
from ._pauses import Pauses

_KIND = "whole state 1"
_KEPT = 8
"""The leader compares the newest digest of each member with its own, so it keeps some for members that lag."""
_POLL_SECONDS = 0.25
_FRESH_SECONDS = 2.0
"""For so long after its own digest, the leader keeps asking for the others'. Later ones wait for the next interval."""
_REST_FACTOR = 100
"""After a digest, the leader asks for no other for this many times as long as it took."""
_URGENT_REST_FACTOR, _URGENT_REST_SECONDS = 4, 0.5
"""The same while a rise of the feature levels waits, and the shortest rest then."""
_SKIP_FACTOR = 2
"""A member ignores ``DIGEST`` entries for this many times as long as its last digest took, so that it can catch up."""
_UNENCODABLE = b"\x00"
"""The digest of every state that cannot be encoded. Without one, the upgrade that repairs it could never finish."""
_TASK = "hashing the state"


class DefaultDigests(Digests):
    """Hashes the state at ``DIGEST`` entries. While this node leads, it appends these entries, and compares."""

    def __init__(
        self, node: NodeContext, core: RaftCore, driver: Driver, peers: Peers, state: AppliedState, pauses: Pauses
    ) -> None:
        super().__init__(node, core, peers, state)
        self._driver = driver
        self._pauses = pauses
        self._kind = _KIND
        self._kept = deque[DigestAt](maxlen=_KEPT)
        self._entry = 0
        """The index of the last ``DIGEST`` entry that was applied to this state."""
        self._hashing: Deferred[None] | None = None
        self._cost = 0.0
        """Seconds that the last digest took."""
        self._hashed_at = float("-inf")
        """When it was complete."""
        # As the leader.
        self._appended = 0, 0
        """Term and index of the last ``DIGEST`` entry that this node has appended."""
        self._regular_at = 0.0
        """When the next regular comparison is due."""
        self._all_reported = 0
        """Every member has reported a digest of this index, or of a later one."""
        if node.config.digest_interval:
            self._states_agree(0)

    # This node's digests.

    def note(self, index: int) -> None:
        """Do nothing: only entries decide where a digest is taken."""

    def requested(self) -> None:
        """Hash the state for the ``DIGEST`` entry that was just applied.

        Skip this during a replay of the log, and shortly after the last hash, so that a slow member can catch up.
        """
        index = self._entry = self._state.index
        if index > self._replayed and self._has_rested(_SKIP_FACTOR * self._cost):
            self._hashing = Deferred.fromCoroutine(self._hash(index))
            _ = self._hashing.addBoth(self._hashed)

    def _has_rested(self, seconds: float) -> bool:
        return bool(self._clock.seconds() >= self._hashed_at + seconds)

    async def _hash(self, index: int) -> None:
        tasks, started = self._lifecycle.background_tasks, self._clock.seconds()
        try:
            [digest], _ = await self._pauses.run("a digest", self._machine.digest_steps())
        except ConversionError as error:
            digest = _UNENCODABLE
            if _TASK not in tasks.problems:
                self._log.error("node {node} cannot compare its state: {error}", node=self._me.node_id, error=error)
            tasks.report(_TASK, error.problem)
        else:
            tasks.succeeded(_TASK)
        finally:
            self._hashed_at = self._clock.seconds()
            self._cost = self._hashed_at - started
        self._kept.append(DigestAt(index, digest))

    def _hashed(self, result: Failure | None) -> None:
        self._hashing = None
        if result is not None and not result.check(CancelledError):  # the leader asks again
            self._lifecycle.background_tasks.failed(_TASK, result)

    def forget(self) -> None:
        """Drop all digests, because the state was replaced: they describe the old one."""
        self._kept.clear()
        self._entry = 0
        if self._hashing is not None:
            self._hashing.cancel()

    def report(self) -> DigestReply:
        """Return the kept digests, and up to which entry no other will follow."""
        return DigestReply(_KIND, tuple(self._kept), self._state.index - (self._hashing is not None))

    def reply(self, request: DigestRequest) -> DigestReply:
        """Return this node's digests. A verdict that contradicts them has no consequences here."""
        _ = self._contradicts(Verdict(request.kind, request.index, request.digest))  # notes how far this node agrees
        return self.report()

    def _newest_index(self) -> int:
        return self._kept[-1].index if self._kept else 0

    # The comparison with the other members.

    def start(self) -> None:
        """Start to check regularly whether this node leads, and has something to compare."""
        interval = self._config.digest_interval
        if interval and self._timer is None:
            self._timer = self._clock.callLater(min(interval, _POLL_SECONDS), self._tick)

    def stop(self) -> None:
        """Stop comparing and hashing."""
        super().stop()
        self.forget()

    def _tick(self) -> None:
        self._timer = None
        self.start()
        core, now = self._core, self._clock.seconds()
        if not core.leads or len(core.membership.members) == 1:
            self._alarm = ""
            self._regular_at = now + self._config.digest_interval
            if core.leads and core.rise_waits_since is not None:  # there is nobody to differ from
                self._states_agree(core.rise_waits_since + 1)
        elif self._comparing is None and self._hashing is None:
            regular = now >= self._regular_at
            if regular:
                self._regular_at = now + self._config.digest_interval
            is_fresh = self._all_reported < self._newest_index() and not self._has_rested(_FRESH_SECONDS)
            if regular or is_fresh or self._is_urgent():
                self._run(self._compare_and_ask(regular))

    def _is_urgent(self) -> bool:
        """Return whether a rise of the feature levels waits for a comparison."""
        since = self._core.rise_waits_since
        return since is not None and self._all_reported <= since

    async def _compare_and_ask(self, regular: bool) -> None:
        core = self._core
        term = core.term
        reports = await self._reports()
        if not (core.leads and core.term == term and self._lifecycle.running):
            return
        self._judge_reports(reports)
        if self._is_urgent():
            rest = max(_URGENT_REST_SECONDS, _URGENT_REST_FACTOR * self._cost)
            needed = self._entry <= (core.rise_waits_since or 0) or self._is_missed(reports)
        else:
            rest = _REST_FACTOR * self._cost
            needed = regular and (self._state.changed_at > self._entry or self._is_missed(reports))
        await self._lifecycle.sleep(0)  # the last call may have ended during a step, when nothing can be proposed
        # Until it has applied an entry of its own term, this node does not know the last DIGEST entry.
        up_to_date = self._state.last >= max(self._appended, (term, 0)) and self._hashing is None
        if needed and up_to_date and self._has_rested(rest) and core.takes_proposals and not core.full_members:
            self._appended = core.term, core.last.index + 1
            self._driver.propose([NewEntry(b"", EntryKind.DIGEST)])

    def _is_missed(self, reports: dict[int, DigestReply]) -> bool:
        """Return whether a member has passed the last ``DIGEST`` entry, and has no digest for it."""
        return self._entry > 0 and any(
            report.kind == _KIND and report.applied >= self._entry > max(report.digests, default=(0,))[0]
            for report in reports.values()
        )

    def _judge_reports(self, reports: dict[int, DigestReply]) -> None:
        """Compare the newest digest of each member with this node's. Older ones may differ where newer ones agree."""
        core, me = self._core, self._me.node_id
        newest = {
            node: report if node == me else replace(report, digests=tuple(sorted(report.digests)[-1:]))
            for node, report in reports.items()
        }
        findings = compare(core.membership, newest, majority_decides=False)
        self._latest = findings.agreed.get(_KIND, self._latest)
        _ = self._contradicts(self._latest)  # notes how far this node agrees
        self._sound(findings.disputed, "no member stops, because a majority may be wrong, too")
        self._all_reported = min(self._compared_at(newest.get(node)) for node in core.membership.members)
        self._states_agree(0 if findings.disputed else self._all_reported)

    def _compared_at(self, report: DigestReply | None) -> int:
        """Return the newest index at which a member's digest could be compared with this node's; 0 if there is none."""
        if report is None:
            return 0
        if report.kind != _KIND:  # it runs a state machine of another kind, and will never have one
            return self._newest_index()
        own = {at.index for at in self._kept}
        return max((at.index for at in report.digests if at.index in own), default=0)
