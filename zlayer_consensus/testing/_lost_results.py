"""Ends a call with ``OutcomeUnknown``, although its command was applied."""

from __future__ import annotations

from typing import Any

from twisted.internet.defer import Deferred
from twisted.python.failure import Failure

from ..errors import CommandRefused, DomainError, OutcomeUnknown


class LostResults:
    """Decides which results do not reach their callers."""

    def __init__(self) -> None:
        self.pending = 0
        """How many results are still to be lost."""
        self._of_clients: set[tuple[int, int]] = set()
        """The session and the sequence of each client's call whose result was lost."""

    def proposed(self, outcome: Deferred[Any], client_call: tuple[int, int] | None) -> None:
        """Replace the outcome of a proposal, if it is to be lost.

        :param client_call: the session and the sequence, if a client has sent the command in a session. A client
            repeats its call until its timeout, so the result is withheld from every attempt.
        """
        if self.pending or client_call in self._of_clients:
            _ = outcome.addBoth(self._ended, client_call)

    def _ended(self, outcome: object, client_call: tuple[int, int] | None) -> object:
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
