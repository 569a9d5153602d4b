"""What wrappers of state machines have in common."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from twisted.internet.defer import Deferred
from zope.interface import alsoProvides

from ...errors import ConsensusError
from ...storage import ApplyContext, IStateTimers, StateFile

__all__ = ["ForwardsFiles", "forward_timers"]


def forward_timers(wrapper: Any, inner: Any, on_timer: Callable[[ApplyContext], object]) -> None:
    """Let a wrapper provide :class:`~zlayer_consensus.storage.IStateTimers` if its inner machine does."""
    if IStateTimers.providedBy(inner):
        wrapper.next_timer, wrapper.on_timer = inner.next_timer, on_timer
        alsoProvides(wrapper, IStateTimers)


class ForwardsFiles:
    """Passes the methods of :class:`~zlayer_consensus.storage.IStateMachineFiles` on to an inner machine."""

    inner: Any

    @property
    def directory(self) -> str:
        """See :class:`~zlayer_consensus.storage.IStateMachineFiles`."""
        found: str = self.inner.directory
        return found

    @directory.setter
    def directory(self, value: str) -> None:
        raise AttributeError("directory")

    @property
    def full(self) -> bool:
        """See :attr:`~zlayer_consensus.storage.IStateMachineFiles.full`."""
        found: bool = self.inner.full
        return found

    @full.setter
    def full(self, value: bool) -> None:
        raise AttributeError("full")

    def open(self) -> Deferred[None]:
        """See :meth:`~zlayer_consensus.storage.IStateMachineFiles.open`."""
        waiting: Deferred[None] = self.inner.open()
        return waiting

    def failed(self) -> Deferred[ConsensusError]:
        """See :meth:`~zlayer_consensus.storage.IStateMachineFiles.failed`."""
        waiting: Deferred[ConsensusError] = self.inner.failed()
        return waiting

    def prepare(self, command: Any) -> Deferred[None] | None:
        """See :meth:`~zlayer_consensus.storage.IStateMachineFiles.prepare`."""
        waiting: Deferred[None] | None = self.inner.prepare(command)
        return waiting

    def sealed(self) -> Deferred[Sequence[StateFile]]:
        """See :meth:`~zlayer_consensus.storage.IStateMachineFiles.sealed`."""
        waiting: Deferred[Sequence[StateFile]] = self.inner.sealed()
        return waiting

    def close(self) -> Deferred[None]:
        """See :meth:`~zlayer_consensus.storage.IStateMachineFiles.close`."""
        waiting: Deferred[None] = self.inner.close()
        return waiting
