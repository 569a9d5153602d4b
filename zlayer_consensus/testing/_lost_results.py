"""Ends a call with ``OutcomeUnknown``, although its command was applied."""

from __future__ import annotations

from typing import Any

from twisted.internet.defer import Deferred
from twisted.python.failure import Failure

from ..errors import CommandRefused, DomainError, OutcomeUnknown
from ..node import ConsensusNode

_ClientCall = tuple[bytes, int, int]
"""The id of a cluster, a session and a sequence. Nodes that have all lost their disks start their sessions anew."""


class LostResults:
    """Decides which results do not reach their callers."""

    def __init__(self) -> None:
        self.pending = 0
        """How many results are still to be lost."""
        self._of_clients: set[_ClientCall] = set()
        """Each client's call whose result was lost."""

    def proposed(self, node: ConsensusNode, outcome: Deferred[Any], in_session: tuple[int, int] | None) -> None:
        """Replace the outcome of a proposal, if it is to be lost.

        :param in_session: the session and the sequence, if a client has sent the command in a session. A client
            repeats its call until its timeout, so the result is withheld from every attempt.
        """
        client_call = None if in_session is None else (node.cluster_id, *in_session)
        if self.pending or client_call in self._of_clients:
            _ = outcome.addBoth(self._ended, client_call)

    def _ended(self, outcome: object, client_call: _ClientCall | None) -> object:
        if not _was_applied(outcome):
            return outcome

        if client_call not in self._of_clients:
            if not self.pending:
                return outcome
            self.pending -= 1
            if client_call is not None:
                self._of_clients.add(client_call)
        return Failure(OutcomeUnknown("the test has called lose_next_result"))


def _was_applied(outcome: object) -> bool:
    if not isinstance(outcome, Failure):
        return True
    return isinstance(outcome.value, DomainError) and not isinstance(outcome.value, CommandRefused)
