"""Compares the states of the members by their digests (J-92, H-80).

The leader appends a ``DIGEST`` entry now and then, and every member takes a digest of its state at that entry. The
leader collects them all. While they differ, it raises an alarm, and the feature levels do not rise.

Every member also asks the others itself whether a majority has its digest, so that it relies on nobody's claim. If a
majority has another, it stops only if its state machine asks for that: during an upgrade, the majority may be wrong.

The leader records in the log the digests that all voters have, so that a later replay can be checked.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable

from twisted.internet.defer import CancelledError, Deferred, DeferredList
from twisted.python.failure import Failure

from ...errors import ConversionError, StateDiverged
from ...network import MAX_DIGEST_BYTES, MAX_DIGESTS, DigestAt, DigestReply, DigestRequest
from ...raft import MAX_INDEX, EntryKind, Membership, NewEntry, RaftCore
from ...status import DigestStatus
from ...storage import IStopsIfDiverged
from .._base._context import NodeContext, Part
from .._base._problems import STATES_DIFFER, DetectedProblem
from .._driver import Driver
from .._members._peers import Peers
from ._applied import AppliedState
from ._digest_comparison import FAILED, RecordedDigest, describe_difference, majority_digests, unanimous_digest

_POLL_SECONDS = 0.25
_FRESH_SECONDS = 2.0
"""For so long after its own digest, a member keeps asking for the others'. Later ones wait for the next interval."""
_REST_FACTOR = 100
"""After a digest, the leader asks for no other for this many times as long as it took."""
_URGENT_REST_FACTOR, _URGENT_REST_SECONDS = 4, 0.5
"""The same while a rise of the feature levels waits, and the shortest rest then."""
_SKIP_FACTOR = 2
"""A member ignores ``DIGEST`` entries for this many times as long as its last digest took, so that it can catch up."""
_HASHING, _COMPARING = "hashing the state", "comparing digests"


class Digests(Part):
    """Takes digests at ``DIGEST`` entries, which the leader appends, and compares them with the other members'.

    :param digest: that of the processor.
    """

    def __init__(
        self,
        node: NodeContext,
        core: RaftCore,
        driver: Driver,
        peers: Peers,
        state: AppliedState,
        digest: Callable[[Callable[[float], object]], object],
    ) -> None:
        super().__init__(node)
        self._core = core
        self._driver = driver
        self._peers = peers
        self._state = state
        self._digest_of_state = digest
        self._tasks = node.lifecycle.background_tasks
        self._kind = node.declaration.digest_kind
        self._enabled = bool(self._kind and node.config.digest_interval)
        self._kept = deque[DigestAt](maxlen=MAX_DIGESTS)
        """The latest digests. The older ones are compared with those of members that lag."""
        self._entry = 0
        """The index of the last request for a digest that was applied to this state."""
        self._recorded = 0
        """The index that the last applied record describes."""
        self.members_differ = False
        """Whether this node has seen members differ, and has not seen them agree since."""
        self._hashing: Deferred[None] | None = None
        self._hashing_at = 0
        """The entry whose digest that is, or 0. Later entries are applied meanwhile."""
        self._cost = 0.0
        """Seconds that the last digest took: processor time if the node has hashed the state itself."""
        self._hashed_at = float("-inf")
        """When it was complete."""
        self._agreed = 0
        """The newest index at which a majority is known to have this node's digest."""
        self._replayed = core.last.index
        """The entries up to here are from before the start. The others' digests for them may be long gone."""
        self._has_joined = core.last.index > 0
        # As the leader.
        self._appended = 0, 0
        """Term and index of the last ``DIGEST`` entry that this node has appended."""
        self._all_reported = 0
        """Every member has reported a digest of this index, or of a later one."""
        self._alarm = ""
        self.alarms = 0
        """How often this node has found that members have begun to differ."""
        self._is_wanted = False
        """Whether to compare without waiting for the interval."""
        self._wanted_after = 0
        """An operator waits for a comparison of the states after this entry."""
        self._states_agree(0 if self._enabled else MAX_INDEX)

    def _states_agree(self, index: int) -> None:
        """Call ``RaftCore.states_agree``, but hold the feature levels until this node has replayed its log.

        A new version may fail at an old entry. If the levels had risen by then, neither version could run.
        """
        self._agree_at = index
        self._replaying = self._state.index < self._replayed
        self._core.states_agree(0 if self._replaying else index)

    def has_agreed_after(self, index: int) -> bool:
        """Return whether a majority has had this node's digest after an index, and none has differed since."""
        return not self._enabled or (self._agreed > index and not self.members_differ)

    def compare_soon(self, after: int = 0) -> None:
        """Have the leader compare the states without waiting for the interval, though not without a rest.

        :param after: an entry after which a digest is needed, even if the state has not changed.
        """
        self._is_wanted, self._wanted_after = self._core.leads, max(after, self._wanted_after)

    def entries_applied(self) -> None:
        """Stop holding the feature levels if the replay has ended."""
        if self._replaying:
            self._states_agree(self._agree_at)

    # This node's digests.

    def configured(self, index: int, membership: Membership) -> None:
        """Treat the entry that adds this node as a restart: its code may be newer than the entries before."""
        if not self._has_joined and self._me.node_id in membership.members:
            self._has_joined = True
            if index > 1:  # otherwise it is an initial member
                self._replayed = index
                self.forget()

    def truncated(self, after: int) -> None:
        """End the replay at this index: the log has lost the later entries, and those that replace them are new."""
        self._replayed = min(self._replayed, after)

    def apply(self, payload: bytes) -> None:
        """Take a digest for the ``DIGEST`` entry that was just applied, unless it is a record.

        Skip this during a replay of the log, and during or just after another digest, so that a member can catch up.
        """
        if payload:
            if record := RecordedDigest.decode(payload):
                self._recorded = record.entry
            return
        index = self._entry = self._state.index
        is_free = self._hashing is None and self._has_rested(_SKIP_FACTOR * self._cost)
        if self._kind and index > self._replayed and is_free:
            self._hashing_at = index
            self._hashing = self._lifecycle.task(self._keep_digest(index))
            _ = self._hashing.addBoth(self._hashed)

    async def _keep_digest(self, index: int) -> None:
        self._kept.append(DigestAt(index, await self.take()))

    def _has_rested(self, seconds: float) -> bool:
        return bool(self._clock.seconds() >= self._hashed_at + seconds)

    async def take(self) -> bytes:
        """Return the digest of the present state, or ``FAILED``."""
        started, digest, worked = self._clock.seconds(), FAILED, list[float]()
        try:
            digest = await self._lifecycle.guard(Deferred.fromCoroutine(self._digest(worked.append)))
        except CancelledError:
            raise
        except ConversionError as error:
            self._tasks.report(_HASHING, error.problem)
        except Exception:  # the application's code may raise anything
            if not self._lifecycle.over:
                self._tasks.failed(_HASHING, Failure())
        else:
            self._tasks.succeeded(_HASHING)
        self._hashed_at = self._clock.seconds()
        self._cost = worked[0] if worked else self._hashed_at - started
        return digest

    async def _digest(self, worked: Callable[[float], object]) -> bytes:
        digest = self._lifecycle.in_own_context(self._digest_of_state, worked)
        if isinstance(digest, Deferred):
            digest = await digest
        if not isinstance(digest, bytes) or not 0 < len(digest) <= MAX_DIGEST_BYTES:
            raise ValueError(f"state_digest must return 1 to {MAX_DIGEST_BYTES} bytes")
        return digest

    def _hashed(self, _result: Failure | None) -> None:
        self._hashing, self._hashing_at = None, 0  # it fails only if the state was replaced, or the node stops

    def forget(self) -> None:
        """Drop all digests, for example because the state was replaced. The leader then asks for a new one."""
        self._kept.clear()
        self._entry = 0
        if self._hashing is not None:
            self._hashing.cancel()

    def report(self) -> DigestReply:
        """Return the kept digests, and up to which entry no other will follow."""
        passed = self._hashing_at - 1 if self._hashing_at else self._state.index
        return DigestReply(self._kind, tuple(self._kept), passed)

    @property
    def _newest_index(self) -> int:
        return self._kept[-1].index if self._kept else 0

    def metrics(self) -> DigestStatus | None:
        """Return how the state compares with the other members', or None if the application has no digest."""
        if not self._kind:
            return None
        core = self._core
        compares = self._enabled and core.leads and len(core.membership.members) > 1 and not core.full_members
        compared = self._all_reported if compares and self._state.changed_at else None
        return DigestStatus(
            kind=self._kind,
            index=self._newest_index,
            agreed=self._agreed,
            alarm=self._alarm,
            alarms=self.alarms,
            started_after=self._replayed,
            compared=compared,
            hashing=self._hashing_at,
        )

    # The comparison with the other members.

    def start(self) -> None:
        """Start to check regularly whether there is something to compare."""
        if self._enabled:
            _ = self._lifecycle.background(self._poll, _COMPARING)

    async def _poll(self) -> None:
        core, interval = self._core, self._config.digest_interval
        regular_at = self._clock.seconds() + interval
        while True:
            await self._lifecycle.sleep(min(interval, _POLL_SECONDS))
            if self._hashing is not None:
                continue
            regular, self._is_wanted = self._is_wanted or self._clock.seconds() >= regular_at, False
            if regular:
                regular_at = self._clock.seconds() + interval
            is_fresh = not self._has_rested(_FRESH_SECONDS)
            if core.leads:
                if regular or self._is_urgent() or (is_fresh and self._all_reported < self._newest_index):
                    await self._compare_as_leader(regular)
            else:
                self._alarm, self._all_reported = "", 0
                self._problems.forget(STATES_DIFFER)
                if (regular or is_fresh) and self._agreed < self._newest_index:
                    self._check_own_digests(await self._reports())
            self._tasks.succeeded(_COMPARING)

    async def _reports(self) -> dict[int, DigestReply]:
        """Ask the other members for their digests; return them by node id, with this node's."""
        me = self._me.node_id
        others = [node_id for node_id in self._core.membership.members if node_id != me]
        calls = [self._peers.call(node_id, DigestRequest(), self._config.control_timeout) for node_id in others]
        replies = await DeferredList(calls, consumeErrors=True)
        self._lifecycle.check_running()
        return {me: self.report()} | {
            node_id: reply
            for node_id, (_, reply) in zip(others, replies, strict=True)
            if isinstance(reply, DigestReply) and node_id in self._core.membership.members
        }

    def _check_own_digests(self, reports: dict[int, DigestReply]) -> None:
        """Record how far this node agrees with a majority. If it differs, stop it if its machine asks for that."""
        majority = majority_digests(self._core.membership, self._kind, reports)
        for index, own in reversed(self._kept):
            if own == FAILED or index not in majority:
                continue
            if own == majority[index]:
                self._agreed = max(self._agreed, index)
            elif IStopsIfDiverged.providedBy(self._state.machine):
                self._lifecycle.fail(StateDiverged(index, own, majority[index]))
                return
        # A difference is not over just because the other side no longer responds.
        unsettled = self.members_differ and self._agreed < self._newest_index
        self.members_differ = unsettled or bool(self._difference(reports))

    def _difference(self, reports: dict[int, DigestReply]) -> str:
        names = {node_id: member.name for node_id, member in self._core.membership.members.items()}
        return describe_difference(self._me.node_id, reports, names, self._node.declaration.explain)

    def _is_urgent(self) -> bool:
        """Return whether a rise of the feature levels waits for a comparison."""
        since = self._core.rise_waits_since
        return since is not None and self._all_reported <= since

    async def _compare_as_leader(self, regular: bool) -> None:
        """Compare the digests of all members, record one that all voters have, and request the next if it is needed."""
        core = self._core
        term = core.term
        reports = await self._reports()
        if not core.leads or core.term != term:
            return
        self._set_alarm(self._difference(reports))
        self._all_reported = min(self._compared_at(reports.get(node_id)) for node_id in core.membership.members)
        self._states_agree(0 if self._alarm else self._all_reported)
        self._check_own_digests(reports)
        if self._is_urgent():
            rest = max(_URGENT_REST_SECONDS, _URGENT_REST_FACTOR * self._cost)
            needed = self._entry <= (core.rise_waits_since or 0) or self._is_missed(reports)
        else:
            # An operator is waiting after a restart and after a rise.
            is_prompt = self._is_missed(reports) or self._wanted_after > self._entry
            rest = (_URGENT_REST_FACTOR if is_prompt else _REST_FACTOR) * self._cost
            needed = regular and (self._state.changed_at > self._entry or is_prompt)
        unanimous = unanimous_digest(core.membership, self._kind, reports)
        await self._lifecycle.sleep(0)  # the last call may have ended during a step, when nothing can be proposed
        # Until it has applied an entry of its own term, this node does not know the last DIGEST entry.
        up_to_date = self._state.last >= max(self._appended, (term, 0)) and self._hashing is None
        payloads = []
        if unanimous is not None and unanimous.index > self._recorded:
            payloads.append(RecordedDigest(unanimous.index, self._kind, unanimous.digest).encode())
        if needed and self._has_rested(rest):
            payloads.append(b"")
        if payloads and up_to_date and core.takes_proposals and not core.full_members:
            self._appended = core.term, core.last.index + len(payloads)
            self._driver.propose([NewEntry(payload, EntryKind.DIGEST) for payload in payloads])

    def _is_missed(self, reports: dict[int, DigestReply]) -> bool:
        """Return whether a member has passed the last ``DIGEST`` entry, and has no digest for it.

        A member does not count until its snapshot transfer has ended. It gets no entries meanwhile, and if a new one
        were purged, it would need another snapshot, and miss that entry, too.
        """
        receiving = {peer for peer, progress in self._core.progress().items() if progress.state == "snapshot"}
        return self._entry > 0 and any(
            report.kind == self._kind and report.applied >= self._entry > max(report.digests, default=(0,))[0]
            for node_id, report in reports.items()
            if node_id not in receiving
        )

    def _compared_at(self, report: DigestReply | None) -> int:
        """Return the index of a member's newest digest, if this node has one to compare it with; else 0."""
        if report is None:
            return 0
        if report.kind != self._kind:  # it runs a state machine of another kind, and will never have one
            return self._newest_index
        newest = max((at.index for at in report.digests), default=0)
        return newest if any(at.index == newest for at in self._kept) else 0

    def _set_alarm(self, alarm: str) -> None:
        """Report where members differ, or that they do not."""
        if alarm:
            self.alarms += not self._alarm
            self._problems.report(DetectedProblem(STATES_DIFFER, f"finds that {alarm}"))
        else:
            self._problems.resolve(STATES_DIFFER)
        self._alarm = alarm
