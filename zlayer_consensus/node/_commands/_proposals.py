"""The queue of new proposals. They leave it in batches: for the log at the leader, and for the leader elsewhere."""

from __future__ import annotations

from collections import deque

from ...errors import ConsensusError, InvariantBroken, NodeStopped, Overloaded, ProposalTooLarge
from ...raft import EntryKind, NewEntry, RaftCore, Role
from .._context import NodeContext, Part
from .._deadlines import Deadlines
from .._driver import Driver
from .._state._applied import AppliedState
from .._state._space import RESERVE_BATCH_BYTES, SPACE_RETRY_SECONDS, Space
from ._appended import AppendedProposals
from ._batch_timer import BatchTimer
from ._command_check import CommandCheck
from ._evaluation._evaluator import Evaluator
from ._forwarder import Forwarder
from ._proposal import Proposal, ProposalCounts


class Proposals(Part):
    """Accepts proposals within the node's limits, and passes them on in order.

    :param appended: takes the proposals that this node appends.
    :param forwards: takes those that it cannot append.
    :param evaluator: takes the commands before they are appended, if the machine evaluates them at the leader.
    """

    def __init__(
        self,
        node: NodeContext,
        core: RaftCore,
        driver: Driver,
        state: AppliedState,
        deadlines: Deadlines,
        space: Space,
        appended: AppendedProposals,
        forwards: Forwarder,
        command_check: CommandCheck,
        evaluator: Evaluator | None,
    ) -> None:
        super().__init__(node)
        self._core = core
        self._driver = driver
        self._state = state
        self._deadlines = deadlines
        self._space = space
        self._appended = appended
        self._forwards = forwards
        self._command_check = command_check
        self._evaluator = evaluator
        self._queue: deque[Proposal] = deque()
        self._timer = BatchTimer(node.clock, self._flush)
        self._newest: Proposal | None = None
        """The last proposal of the latest batch."""
        self.counts = ProposalCounts()

    def submit(self, entry: NewEntry, timeout: float | None) -> Proposal:
        """Queue a proposal. The caller has checked the timeout and the command, and may still set its attributes.

        :raises ConsensusError: if the proposal is refused at once.
        """
        config, counts, size = self._config, self.counts, len(entry.payload)
        if size > config.max_proposal_bytes:
            raise ProposalTooLarge(size, config.max_proposal_bytes)
        if counts.pending >= config.max_pending_proposals:
            raise Overloaded("proposals", config.max_pending_proposals)
        if counts.pending_bytes + size > self._space.most_pending:
            raise Overloaded("proposal bytes", self._space.most_pending)
        if self._state.applying:
            raise InvariantBroken("apply proposed a command")
        proposal = Proposal(entry, timeout or config.effective_proposal_timeout, self._clock.seconds(), counts)
        is_checked = self._core.role is Role.LEADER and self._evaluator is None
        proposal.unchecked = not is_checked and entry.kind == EntryKind.COMMAND
        self._deadlines.add(proposal, timeout is None)
        self._queue.append(proposal)
        self._timer.queued(len(self._queue) + self._forwards.queued, counts.pending)
        return proposal

    def flush_soon(self) -> None:
        """Pass the next batch on in the next reactor turn, without waiting for more proposals."""
        self._timer.flush_within(0)

    def _flush(self) -> None:
        """Append or forward the next batch; further ones follow in later turns."""
        if not self._lifecycle.running:
            return
        if self._core.takes_proposals:
            self._queue.extendleft(reversed(self._forwards.take_back()))
        elif self._evaluator is not None:
            self._queue.extendleft(reversed(self._evaluator.take_back()))
        # Callers may do anything when they see a refusal, so they see it only after the batch has left.
        refusal = self._space.refusal()
        refused: list[tuple[Proposal, ConsensusError]] = []
        if refusal is not None:
            refused += [(proposal, refusal) for proposal in self._take_all_but_freeing()]
        if self._queue and self._space.holds_proposals_back:
            self._timer.flush_within(SPACE_RETRY_SECONDS)
        elif batch := self._take_batch(refused):
            self._pass_on(batch)
        for proposal, error in refused:
            proposal.fail(error)

    def _take_all_but_freeing(self) -> list[Proposal]:
        """Leave only the proposals in the queue that free space, and that a caller waits for; return the others."""
        queued, self._queue, taken = self._queue, deque(), list[Proposal]()
        for proposal in queued:
            (self._queue if proposal.entry.frees and not proposal.called else taken).append(proposal)
        return taken

    def _take_batch(self, refused: list[tuple[Proposal, ConsensusError]]) -> list[Proposal]:
        """Take the next batch from the queue. Add commands that ``check_command`` refuses to ``refused`` instead."""
        batch: list[Proposal] = []
        size, limits = 0, self._node.chunk_sizes
        enough = min(limits.batch_bytes, RESERVE_BATCH_BYTES) if self._core.full_members else limits.batch_bytes
        while self._queue and len(batch) < limits.batch_entries and size < enough:
            proposal = self._queue.popleft()
            if proposal.called:  # expired or cancelled
                proposal.release()
            else:
                batch.append(proposal)
                size += len(proposal.entry.payload)
        if self._queue:
            self.flush_soon()
        if not self._core.takes_proposals or self._evaluator is not None:
            return batch
        accepted = []
        for proposal in batch:
            if proposal.unchecked and (error := self._command_check.refusal(proposal.entry)):
                refused.append((proposal, error))
            else:
                accepted.append(proposal)
        return accepted

    def _pass_on(self, batch: list[Proposal]) -> None:
        if self._newest is not None:
            self._newest.on_release = None
        self._newest = batch[-1]
        self._newest.on_release = self._timer.batch_ended
        self._timer.batch_started(self.counts.pending)
        if not self._core.takes_proposals:
            self._forwards.add(batch)
        elif self._evaluator is None:
            self._append(batch)
        else:
            commands = [each for each in batch if each.entry.kind == EntryKind.COMMAND]
            if len(commands) < len(batch):  # these do not wait for a slow method
                self._append([each for each in batch if each.entry.kind != EntryKind.COMMAND])
            self._evaluator.add(commands)

    def _append(self, batch: list[Proposal]) -> None:
        # First, because a single node with a store in memory applies the entries during the call.
        self._appended.add(batch, self._core.last.index + 1, self._core.term)
        self._driver.propose([each.entry for each in batch])

    def stop(self) -> None:
        """Fail the queued proposals, which have done nothing."""
        if self._evaluator is not None:
            self._evaluator.stop()
            self._queue.extendleft(reversed(self._evaluator.take_back()))
        while self._queue:
            self._queue.popleft().fail(NodeStopped(self._lifecycle.cause))
