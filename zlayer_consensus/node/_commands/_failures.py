"""Agrees on exceptions of the application, so that a bug fails one call, and a fault of one member stops only that.

A member that meets an exception cannot know whether the others do. So it holds: it applies nothing further, and shows
its state to nobody. The leader asks the voters, and records in the log that a quorum has met the same type. A member
goes on only at such a record, and stops if it learns that another has applied the entry. So only the leader decides,
and a replay, a learner or a restored cluster finds the decision in the log.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from hashlib import sha256
from typing import Any, Final, NamedTuple

from twisted.internet.defer import CancelledError, Deferred, DeferredList
from twisted.python.failure import Failure

from ..._util.backoff import backoff
from ...errors import ApplyFailed, LogCompacted
from ...network import MAX_FAILURE_TEXT, FailureReply, FailureRequest
from ...raft import FAILURE, Entry, EntryKind, NewEntry, RaftCore, decode_failure, has_quorum
from ...status import Status
from ...storage import ILogStore
from .._clock import Timer
from .._context import NodeContext, Part
from .._driver import Driver
from .._members._peers import Peers
from .._problems import AWAITS_FAILURE, MEMBER_FAILED, Found
from .._replies import describe
from .._state._applied import AppliedState

FAILURE_LEVEL: Final = 3
"""The toolkit level from which on there are records."""
_FIRST_PAUSE, _LAST_PAUSE = 0.002, 0.25
_REPORT_SECONDS: Final = 2.0
_NOTICE_SECONDS: Final = 0.5


class CallsRaised(Exception):
    """Raised by ``on_timer`` after all its calls, if some have raised an exception. Those were dropped.

    :param result: what it would have returned.
    :param raised: for each of them, its position, the name of its method, and the exception.
    """

    def __init__(self, result: object, raised: Sequence[tuple[int, str, Exception]]) -> None:
        super().__init__(result, raised)
        self.result = result
        self.raised = raised


class Raised(NamedTuple):
    """An exception at an entry.

    :param what: names the command or the timer.
    :param kind: what the members compare.
    """

    entry: Entry
    what: str
    kind: str
    error: BaseException

    @classmethod
    def of(cls, entry: Entry, what: str, errors: Sequence[tuple[int, BaseException]]) -> Raised:
        """Return the exceptions of the calls in an entry, each with the position of its call."""
        first = errors[0][1]
        kind = _printable(type(first).__name__, MAX_FAILURE_TEXT // 2)
        if entry.kind == EntryKind.TIMER:
            kinds = ascii([(position, type(error).__name__) for position, error in errors])
            kind += f" {sha256(kinds.encode()).hexdigest()[:16]}"
        return cls(entry, what, kind, first)

    def __str__(self) -> str:
        return f"{type(self.error).__name__} at entry {self.entry.index}, {self.what}"


class Failures(Part):
    """Decides whether this member goes on after an exception.

    :param release: has the applier finish the entry, and go on.
    """

    def __init__(
        self,
        node: NodeContext,
        core: RaftCore,
        driver: Driver,
        log_store: ILogStore,
        peers: Peers,
        state: AppliedState,
        release: Callable[[], object],
    ) -> None:
        super().__init__(node)
        self._core = core
        self._driver = driver
        self._log_store = log_store
        self._peers = peers
        self._state = state
        self._release = release
        self.replayed = core.last.index
        """The log had the entries up to here at the start, so they may have been acknowledged."""
        self._records: dict[int, str] = {}
        """The committed records ahead of the applied index, as far as the log was searched."""
        self._searched = 0
        self._held: Raised | None = None
        self._held_since = 0.0
        self._task: Deferred[None] | None = None
        self._woken: Deferred[None] | None = None
        self._timer = Timer(node.clock, self._wake)
        self._appended = 0, 0
        """The term in which this node has last appended a record, and the index that it is about."""
        self._silent_at: dict[int, float] = {}
        self._stopped: dict[int, str] = {}
        """Why other members have stopped, until they are heard from again."""
        self._problems.add_check(self._find_problems)

    @property
    def is_holding(self) -> bool:
        """Whether nothing may be applied."""
        return self._held is not None

    def may_go_on(self, raised: Raised) -> bool:
        """Return whether a matching record is known. Otherwise hold, until there is one or the node stops."""
        index = raised.entry.index
        if self._records.get(index) == raised.kind:
            del self._records[index]
            return True
        self._held, self._held_since = raised, self._clock.seconds()
        self._task = self._lifecycle.task(self._decide(raised))
        _ = self._task.addErrback(self._ended)
        return False

    def committed(self) -> None:
        """Note that the commit index has risen."""
        if self._woken is not None:
            self._timer.start(0)

    def truncated(self, after: int) -> None:
        """Note that the log has lost its entries after an index. Those that replace them are new."""
        self.replayed = min(self.replayed, after)

    def forget(self) -> None:
        """End the hold, because a snapshot replaces the state."""
        self._held, self._records, self._searched = None, {}, 0
        if self._task is not None:
            self._task.cancel()

    def _ended(self, failure: Failure) -> None:
        if self._lifecycle.running and not failure.check(CancelledError, LogCompacted):
            self._lifecycle.fail_with(failure)

    async def _decide(self, raised: Raised) -> None:
        core, index = self._core, raised.entry.index
        pauses = backoff(_FIRST_PAUSE, _LAST_PAUSE)
        applied_by: int | None = None  # the leader's commit index when it had applied the entry
        await self._lifecycle.sleep(0)  # the applier may be running within a step
        while True:
            await self._search(index)
            if (recorded := self._records.pop(index, None)) == raised.kind:
                self._held = None
                self._release()
                return
            if recorded is not None:
                return self._stop(raised, f"the other members have met {recorded.split()[0]} there")
            if applied_by is not None and self._searched >= applied_by:
                return self._stop(raised, "the leader has applied it")
            if core.leads and self._appended != (core.term, index):
                if await self._ask_voters(raised):
                    continue
            elif core.leader_id not in (None, self._me.node_id) and self._waited > self._config.heartbeat_interval:
                for reply in (await self._ask([core.leader_id], index)).values():
                    applied_by = applied_by or (reply.commit_index if reply.applied >= index else None)
            self._woken = Deferred()
            self._timer.start(0 if core.commit_index > self._searched else next(pauses))
            await self._woken

    def _wake(self) -> None:
        woken, self._woken = self._woken, None
        if woken is not None and not woken.called:
            woken.callback(None)

    @property
    def _waited(self) -> float:
        return float(self._clock.seconds() - self._held_since)

    async def _search(self, index: int) -> None:
        """Read the committed log until the record of an entry is found."""
        core, limit = self._core, self._node.chunk_sizes.apply_bytes
        self._searched = max(self._searched, index)
        while index not in self._records and (first := self._searched + 1) <= core.commit_index:
            entries: Sequence[Entry] | None = core.entries(first, core.commit_index, limit)
            entries = entries or await self._log_store.read(first, min(core.commit_index, core.durable), limit)
            records = (decode_failure(each.payload) for each in entries if each.kind == EntryKind.NOOP)
            self._records.update(each for each in records if each is not None and each[0] >= index)
            self._searched = entries[-1].index
            if self._searched < core.commit_index:
                await self._lifecycle.sleep(0)

    async def _ask_voters(self, raised: Raised) -> bool:
        """Append a record if a quorum has raised, or stop if a voter has not; return whether a record was appended.

        A leader has committed all entries of earlier terms, so the search has covered any record of theirs.
        """
        core, index, term = self._core, raised.entry.index, self._core.term
        # A voter that has failed to respond is not waited for again until it is back.
        contacts = {peer: progress.last_contact for peer, progress in core.progress().items()}
        voters = core.membership.all_voters - {self._me.node_id}
        asked = [
            each for each in sorted(voters) if each not in self._silent_at or contacts[each] > self._silent_at[each]
        ]
        replies = await self._ask(asked, index)
        self._silent_at.update(dict.fromkeys(set(asked) - replies.keys(), self._clock.seconds()))
        await self._lifecycle.sleep(0)  # the last call may have ended during a step
        if not core.leads or core.term != term:
            return False
        for node_id, reply in replies.items():
            if reply.applied >= index:
                self._stop(raised, f"node {node_id} has applied it")
                raise CancelledError
        replies[self._me.node_id] = self._reply(index)
        counted = {node_id for node_id, reply in replies.items() if reply.raised == raised.kind and reply.counts}
        # One that is a little behind gets a moment, since it might succeed, and show that to a reader.
        is_complete = all(each.raised for each in replies.values()) or self._waited > self._config.heartbeat_interval
        if not (is_complete and has_quorum(core.membership, counted) and core.takes_proposals):
            return False
        self._appended = term, index
        self._driver.propose([NewEntry(FAILURE + index.to_bytes(8) + raised.kind.encode(), EntryKind.NOOP, frees=True)])
        return True

    async def _ask(self, node_ids: Sequence[Any], index: int, stopped: str = "") -> dict[int, FailureReply]:
        """Return the replies of members that are in this node's term."""
        request = FailureRequest(self._core.term, index, self._core.commit_index, stopped)
        timeout = _NOTICE_SECONDS if stopped else self._config.control_timeout
        replies = await DeferredList(
            [self._peers.call(each, request, timeout) for each in node_ids], consumeErrors=True
        )
        return {
            node_id: reply
            for node_id, (_, reply) in zip(node_ids, replies, strict=True)
            if isinstance(reply, FailureReply) and reply.term == request.term == self._core.term
        }

    def _stop(self, raised: Raised, because: str) -> None:
        text = "The application of node {node} failed at entry {index}"
        self._log.failure(text, Failure(raised.error), node=self._me.node_id, index=raised.entry.index)
        self._lifecycle.fail(
            ApplyFailed(*raised.entry.id[::-1], raised.what, f"{describe(raised.error)}, but {because}")
        )

    # Requests of other members.

    def handle(self, sender: int, request: FailureRequest) -> FailureReply:
        """Say how this member has fared with an entry."""
        if request.stopped:
            self._stopped[sender] = request.stopped
        elif sender == self._core.leader_id:  # so that this member need not wait for a heartbeat to apply it
            self._driver.reported_commit(sender, request.term, request.commit_index)
        return self._reply(request.index)

    def _reply(self, index: int) -> FailureReply:
        held, core = self._held, self._core
        kind = held.kind if held is not None and held.entry.index == index else ""
        return FailureReply(core.term, self._state.index, core.commit_index, kind, self._counts(index))

    def _counts(self, index: int) -> bool:
        return index > self.replayed or self._config.accept_changed_code

    def restarted(self, node_id: int) -> None:
        """Note that a member has started again."""
        self._stopped.pop(node_id, None)

    async def announce(self, error: ApplyFailed) -> None:
        """Tell the other members why this one stops, as far as they can be reached at once."""
        if self._core.membership.levels.toolkit >= FAILURE_LEVEL:
            text = _printable(f"{error.problem.partition(':')[0]} at entry {error.index}, {error.command}")
            await self._ask(sorted(self._core.membership.members.keys() - {self._me.node_id}), error.index, text)

    def _find_problems(self, _status: Status) -> Iterator[Found]:
        members = self._core.membership.members
        for node_id, reason in self._stopped.items():
            if node_id in members:
                name = members[node_id].name or f"node {node_id}"
                yield Found(MEMBER_FAILED, f"knows that {name} has stopped because of the application: {reason}", name)
        if (held := self._held) is not None and self._waited > _REPORT_SECONDS:
            remedy = "" if self._counts(held.entry.index) else _REPLAY_REMEDY
            yield Found(AWAITS_FAILURE, f"has met {held}, and waits until a majority has met it, too", remedy=remedy)


_REPLAY_REMEDY: Final = (
    "the entry is from before this node's start, and may have been acknowledged. If the code or its surroundings have "
    "changed, start the former release. Otherwise start a majority once with accept_changed_code, which fails the call"
)


def _printable(text: str, limit: int = MAX_FAILURE_TEXT) -> str:
    return "".join(each if each.isprintable() else "?" for each in text[:limit])
