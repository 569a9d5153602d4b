"""Registers the ordered session of this node; see ``_ordered_calls``."""

from __future__ import annotations

from typing import Any, Final

from twisted.internet.defer import Deferred

from ..._calls.retries import SILENCE_TIMEOUT
from ...errors import (
    ConsensusError,
    DeadlineExceeded,
    NodeStopped,
    OutcomeUnknown,
    OutOfSpace,
)
from ...raft import EntryKind, NewEntry
from .._base._context import NodeContext, Part
from .._execution._proposal import Proposal
from .._state._sessions import SessionSettings
from ._proposals import Proposals

_LONGEST_SECONDS: Final = 60.0


class SessionRegistration(Part):
    """Proposes a session, with a timeout that adapts to a slow cluster, and remembers why that has failed."""

    def __init__(self, node: NodeContext, proposals: Proposals) -> None:
        super().__init__(node)
        self._proposals = proposals
        self._proposal: Proposal | None = None
        self._error: ConsensusError | None = None
        self._first_timeout = min(SILENCE_TIMEOUT, node.config.effective_proposal_timeout)
        self._timeout = self._first_timeout

    @property
    def is_under_way(self) -> bool:
        """Whether a registration has been started, and has not been ended yet."""
        return self._proposal is not None

    @property
    def refusal(self) -> ConsensusError | None:
        """Why there is no session yet, if that is known."""
        if self._proposal is not None and self._proposal.refusal is not None:
            return self._proposal.refusal
        return self._error

    def start(self, frees_space: bool) -> Deferred[Any]:
        """Propose a session; fires with its id. The caller then calls :meth:`succeeded` or :meth:`failed`.

        So the registration counts as under way while the caller prepares for the new session.
        """
        settings = SessionSettings.of(self._config).encode(is_ordered=True)
        entry = NewEntry(settings, EntryKind.SESSION, frees_space=frees_space)
        call = self._proposals.submit_own(entry, self._timeout)
        [self._proposal] = call.attempts
        return call.deferred

    def succeeded(self) -> None:
        """End the registration, and forget the earlier failures."""
        self._proposal = None
        self._error = None
        self._timeout = self._first_timeout

    def failed(self, error: ConsensusError) -> None:
        """End the registration, and learn from its error."""
        proposal = self._proposal
        assert proposal is not None
        self._proposal = None

        if isinstance(error, OutcomeUnknown | DeadlineExceeded):
            # The cluster may only be slow, so allow the next registration twice as long as this one took. Use the
            # measured time and not the timeout, because an early reset of the connection is no sign of slowness.
            took = self._clock.seconds() - proposal.submitted_at
            longer = max(self._timeout, 2 * took)
            self._timeout = min(longer, _LONGEST_SECONDS)
        elif not isinstance(error, OutOfSpace | NodeStopped):  # these say nothing about the calls that go on waiting
            self._error = error
