"""The caller of a proposal that is never repeated. ``_ordered_calls`` has the callers that repeat theirs."""

from __future__ import annotations

from typing import Any

from twisted.internet.defer import Deferred

from ...errors import ConsensusError, DomainError
from .._base._context import NodeContext
from .._execution._proposal import Applied, Proposal, ProposalCounts, ProposalRequest


class SingleCall:
    """Makes one proposal, and passes its outcome to a Deferred.

    ``deferred`` fires with the outcome. If the caller cancels or fires it, that ends the wait, and does not undo the
    proposal.

    :param timeout: seconds.
    :param is_counted: whether a failure counts in the node's metrics.
    """

    def __init__(
        self, node: NodeContext, request: ProposalRequest, timeout: float, counts: ProposalCounts, *, is_counted: bool
    ) -> None:
        self._node = node
        self._with_index = request.with_index
        self._counts = counts
        self._is_counted = is_counted
        self.proposal = Proposal(request, self, node.clock.seconds(), timeout, counts)
        self.deferred: Deferred[Any] = Deferred()
        _ = self.deferred.addBoth(self._fired)

    def proposal_succeeded(self, proposal: Proposal, index: int, result: Any) -> None:
        """Fire the Deferred with the result."""
        if self._with_index:
            result = Applied(index, result)
        self.deferred.callback(result)

    def proposal_failed(self, proposal: Proposal, error: ConsensusError) -> None:
        """Fail the Deferred. A caller that gets decoded results also gets the application's own class of error."""
        if isinstance(error, DomainError):
            if proposal.codec is not None:
                error = self._node.declaration.types.own_error(error)
        elif self._is_counted:
            self._counts.failed += 1
        self.deferred.errback(error)

    def give_up(self, error: ConsensusError) -> None:
        """End the wait with an error. Like cancelling, this does not undo the proposal, nor count as a failure."""
        self.proposal.abandon()
        self.deferred.errback(error)

    def _fired(self, result: Any) -> Any:
        if not self.proposal.called:  # the caller has cancelled or fired the Deferred
            self.proposal.abandon()
        return result
