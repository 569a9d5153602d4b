"""Digests of the state, taken at the same indexes on every member and compared by the leader (J-92, H-80).

A member stops if a majority of the voters has another digest. It does not take anybody's word for that, but asks the
voters itself. If members differ and no majority agrees, nobody knows which state is right. Then the leader only raises
an alarm. The feature levels do not rise while members differ.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Coroutine
from typing import Any

from twisted.internet.defer import Deferred, DeferredList
from twisted.internet.interfaces import IDelayedCall

from ...errors import StateDiverged
from ...network import MAX_DIGEST_BYTES, MAX_DIGEST_KIND, DigestAt, DigestReply, DigestRequest
from ...raft import MAX_INDEX, RaftCore, Role
from ...storage.interfaces import IStateDigest
from .._context import NodeContext, Part
from .._metrics import DigestMetrics
from ..members._peers import Peers
from ._applied import AppliedState
from ._digest_comparison import Findings, Verdict, compare

DIGEST_EVERY = 64
"""A digest is taken after each entry whose index is a multiple of this."""
_STEPS = (DIGEST_EVERY, 64 * DIGEST_EVERY)
_KEPT = 64
"""Digests kept for each step. The small step is for clusters that write little, the large one for members that lag."""
_REPORTED = 16
"""Digests kept because they were reported, at whatever index. A member whose digest differs asks for them."""
_REST = 1.0
"""Seconds between two comparisons to which others have prompted this node."""
_NOTHING = Verdict("", 0, b"")


class Digests(Part):
    """Keeps digests of this node's state, and compares them with the other members' while this node leads."""

    def __init__(self, node: NodeContext, core: RaftCore, peers: Peers, state: AppliedState) -> None:
        super().__init__(node)
        self._core = core
        self._peers = peers
        self._state = state
        self._machine: Any = state.machine
        self._kind = digest_kind_of(state.machine)
        self._ladders = tuple((step, deque[DigestAt](maxlen=_KEPT)) for step in _STEPS)
        self._reported: dict[int, bytes] = {}
        """By index: the digests that were reported to other members, and are not kept at regular intervals."""
        self._timer: IDelayedCall | None = None
        self._comparing: Deferred[None] | None = None
        self._verdicts: dict[int, Verdict] = {}
        """By node id: the verdict to send with the next request, if it is not the latest one."""
        self._latest = _NOTHING
        self._rest_until = 0.0
        self._agreed = 0
        self._alarm = ""
        self.alarms = 0
        """How often members have begun to differ, and none was told to stop."""
        self._contradicted: tuple[int, ...] = ()
        self._replayed = core.last.index
        """The entries up to here are from before the start. The others' digests for them may be long gone."""
        self._states_agree(MAX_INDEX)

    def _states_agree(self, index: int) -> None:
        """Call ``RaftCore.states_agree``, but hold the feature levels until this node has replayed its log.

        A new version may fail at an old entry. If the levels had risen by then, neither version could run.
        """
        self._agree_at = index
        self._replaying = self._state.index < min(self._replayed, self._core.last.index)
        self._core.states_agree(0 if self._replaying else index)

    def entries_applied(self) -> None:
        """Stop holding the feature levels if the replay has ended."""
        if self._replaying:
            self._states_agree(self._agree_at)

    # This node's digests.

    def note(self, index: int) -> None:
        """Keep a digest of the present state, after entry ``index``, if that index is due."""
        if self._kind and index % DIGEST_EVERY == 0:
            digest = self._digest()
            if digest:
                for step, ladder in self._ladders:
                    if index % step == 0:
                        ladder.append(DigestAt(index, digest))

    def requested(self) -> None:
        """Handle a ``DIGEST`` entry that was just applied. An application with a digest of its own needs none."""

    def _digest(self) -> bytes:
        """Return the digest of the state. If the application fails to compute it, return nothing and stop comparing."""
        try:
            digest: Any = self._machine.state_digest()
        except Exception:
            self._log.failure("The application's digest failed; the state is no longer compared")
        else:
            if isinstance(digest, bytes) and 0 < len(digest) <= MAX_DIGEST_BYTES:
                return digest
            self._log.error(
                "The application's digest is not 1 to {limit} bytes; the state is no longer compared",
                limit=MAX_DIGEST_BYTES,
            )
        self._kind = ""
        self.forget()
        self._states_agree(MAX_INDEX)
        return b""

    def forget(self) -> None:
        """Drop all digests, because the state was replaced: they describe the old one."""
        for _, ladder in self._ladders:
            ladder.clear()
        self._reported.clear()

    def report(self) -> DigestReply:
        """Return all kept digests and that of the present state: members of an idle cluster are at the same index."""
        kept = {at.index: at.digest for _, ladder in self._ladders for at in ladder}
        applied = self._state.index
        present = applied > 0 and not self._state.replacing
        if self._kind and present and applied not in kept and (digest := self._digest()):
            since = applied - DIGEST_EVERY * _KEPT
            recent = [(index, each) for index, each in self._reported.items() if since < index != applied]
            self._reported = dict(recent[1 - _REPORTED :])
            self._reported[applied] = digest
        kept |= self._reported
        return DigestReply(self._kind, tuple(DigestAt(*each) for each in kept.items()) if self._kind else (), applied)

    def reply(self, request: DigestRequest) -> DigestReply:
        """Return this node's digests. If one of them contradicts the sender's verdict, ask all members who is right.

        Anybody can claim to know what a majority has. So the claim alone stops nobody.
        """
        wrong = bool(request.index) and self._contradicts(Verdict(request.kind, request.index, request.digest))
        if wrong and self._comparing is None and self._clock.seconds() >= self._rest_until:
            self._rest_until = self._clock.seconds() + _REST
            self._run(self._doubt())
        return self.report()

    def _contradicts(self, verdict: Verdict) -> bool:
        """Return whether this node has another digest at that index. If it has the same one, remember that."""
        if verdict.kind != self._kind:
            return False
        own = next((at.digest for at in self.report().digests if at.index == verdict.index), None)
        if own == verdict.digest:
            self._agreed = max(self._agreed, verdict.index)
        return own not in (None, verdict.digest)

    async def _doubt(self) -> None:
        """Compare this node's digests with the other members', and stop if a majority contradicts them."""
        self._stop_if_wrong(compare(self._core.membership, await self._reports()))

    def _stop_if_wrong(self, findings: Findings) -> None:
        if self._me.node_id in findings.contradicted:
            verdict, own = findings.contradicted[self._me.node_id]
            self._lifecycle.fail(StateDiverged(verdict.index, own, verdict.digest))

    # The comparison with the other members.

    def start(self) -> None:
        """Start to compare digests regularly while this node leads."""
        interval = self._config.digest_interval
        if interval and self._kind and self._timer is None:
            self._timer = self._clock.callLater(interval, self._tick)

    def stop(self) -> None:
        """Stop comparing."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        if self._comparing is not None:
            self._comparing.cancel()

    def _tick(self) -> None:
        self._timer = None
        self.start()
        if self._core.role is not Role.LEADER:
            self._alarm, self._contradicted = "", ()
            self._verdicts.clear()
            self._states_agree(MAX_INDEX)
        elif self._comparing is None:
            self._run(self._compare())

    def _run(self, comparison: Coroutine[Any, Any, None]) -> None:
        self._comparing = Deferred.fromCoroutine(comparison)
        _ = self._comparing.addBoth(self._compared)

    def _compared(self, result: Any) -> None:
        self._comparing = None
        if result is None:
            self._lifecycle.background_tasks.succeeded("comparing digests")
        elif self._lifecycle.running:  # this says nothing about any member's state
            self._lifecycle.background_tasks.failed("comparing digests", result)

    async def _compare(self) -> None:
        core = self._core
        term = core.term
        reports = await self._reports()
        if core.role is Role.LEADER and core.term == term and self._lifecycle.running:
            self._judge(compare(core.membership, reports))

    async def _reports(self) -> dict[int, DigestReply]:
        """Ask all members for their digests; return them by node id, with this node's."""
        members = [node_id for node_id in self._core.membership.members if node_id != self._me.node_id]
        replies = await DeferredList([self._ask(node_id) for node_id in members], consumeErrors=True)
        reports = {node: reply for node, (ok, reply) in zip(members, replies, strict=True) if ok}
        reports = {node: reply for node, reply in reports.items() if isinstance(reply, DigestReply)}
        reports[self._me.node_id] = self.report()
        return reports

    def _ask(self, node_id: int) -> Deferred[Any]:
        leads = self._core.role is Role.LEADER
        verdict = self._verdicts.get(node_id, self._latest) if leads else _NOTHING
        return self._peers.call(node_id, DigestRequest(*verdict), self._config.control_timeout)

    def _judge(self, findings: Findings) -> None:
        self._latest = findings.agreed.get(self._kind, self._latest)
        self._verdicts = {node: verdict for node, (verdict, _) in findings.contradicted.items()}
        for node, (verdict, digest) in sorted(findings.contradicted.items()):
            if node not in self._contradicted:
                self._log.critical(
                    "After entry {index} the state of node {peer} has the digest {digest}, but a majority agrees on "
                    "{agreed}: node {peer} is told to check that, and to stop",
                    index=verdict.index,
                    peer=node,
                    digest=digest.hex(),
                    agreed=verdict.digest.hex(),
                )
            if node != self._me.node_id:
                _ = self._ask(node).addErrback(lambda _: None)  # it is notified again with each comparison
        self._contradicted = tuple(sorted(findings.contradicted))
        self._sound(findings.disputed, "no majority says which is right")
        self._states_agree(0 if self._kind and (findings.contradicted or findings.disputed) else MAX_INDEX)
        self._stop_if_wrong(findings)
        _ = self._contradicts(self._latest)  # notes how far this node agrees

    def _sound(self, disputed: tuple[int, dict[int, bytes]] | None, remark: str) -> None:
        """Raise an alarm if members differ, and log it once with ``remark``; clear it if they do not."""
        if disputed is None:
            if self._alarm:
                self._log.info("The latest comparison has found no members whose states differ")
            self._alarm = ""
            return
        index, digests = disputed
        logged = bool(self._alarm)
        each = ", ".join(f"node {node} {digest.hex()}" for node, digest in sorted(digests.items()))
        self._alarm = f"after entry {index} the members' states have different digests: {each}"
        if not logged:
            self.alarms += 1
            self._log.critical(
                "{alarm}; {remark}. Results may depend on the member, and the cluster's version does not rise",
                alarm=self._alarm,
                remark=remark,
            )

    def metrics(self) -> DigestMetrics | None:
        """Return how the state compares with the other members', or None if the application has no digest."""
        if not self._kind:
            return None
        index = self._newest_index()
        return DigestMetrics(self._kind, index, self._agreed, self._alarm, self.alarms, self._contradicted)

    def _newest_index(self) -> int:
        return max((at.index for _, ladder in self._ladders for at in ladder), default=0)


def digest_kind_of(machine: Any) -> str:
    """Return the kind of an application's digest, or an empty string if it has none.

    :raises TypeError: if the kind is not short, printable text.
    """
    if not IStateDigest.providedBy(machine):
        return ""
    kind: object = machine.digest_kind
    if not isinstance(kind, str) or not 0 < len(kind) <= MAX_DIGEST_KIND or not kind.isprintable():
        raise TypeError(f"digest_kind must be 1 to {MAX_DIGEST_KIND} printable characters, not {kind!r}")
    return kind
