"""A follower's own copies of the results for which the leader's reply may have no room."""

from __future__ import annotations

from typing import NamedTuple

from ...network import MAX_FORWARDED
from .._execution._replies import Outcome

_SMALL_RESULT_BYTES = 1024
"""The size up to which a result always fits into the leader's reply. A larger result may not fit, so this node saves
its own copy of that result when it applies the command."""


class _Batch(NamedTuple):
    """The encoded commands of an unanswered batch, and by log index the large results that may be theirs."""

    commands: set[bytes]
    saved: dict[int, bytes]


class LargeResults:
    """Saves this node's own copies of large results, in case the leader's reply has no room for them.

    This node computes each result, too, when it applies the entry. That can happen before or after the reply arrives.
    """

    def __init__(self) -> None:
        self._of_batches: dict[object, _Batch] = {}
        """The unanswered batches, each under a key that its sender has chosen."""
        self._missing: dict[int, bytes | None] = {}
        """The results that the leader's replies lacked, by log index. A value is None until the entry is applied."""

    def batch_sent(self, key: object, commands: set[bytes]) -> None:
        """Start to save the large results of a batch's commands."""
        self._of_batches[key] = _Batch(commands, {})

    def batch_ended(self, key: object) -> None:
        """Drop the results of a batch, except those that were missing from the leader's reply."""
        del self._of_batches[key]

    def missing_from_reply(self, key: object, index: int) -> None:
        """Keep the result of entry ``index`` for :meth:`take`, or save it when the entry is applied."""
        batch = self._of_batches.get(key)
        if batch is not None:  # a reply can arrive after the node has stopped
            self._missing[index] = batch.saved.get(index)

    def take(self, index: int) -> bytes | None:
        """Remove and return a result that was missing from a reply; None if this node does not have it either."""
        return self._missing.pop(index, None)

    def applied(self, outcome: Outcome) -> None:
        """Save the result of a newly applied command, if it is large and this node may have forwarded the command."""
        if not (self._of_batches or self._missing) or outcome.command is None:
            return

        index = outcome.entry.index
        is_missing = index in self._missing
        of_batches = []
        for commands, saved in self._of_batches.values():
            # Other nodes may propose equal commands, so the number of results needs a limit.
            if outcome.command in commands and len(saved) < 2 * MAX_FORWARDED:
                of_batches.append(saved)
        if not is_missing and not of_batches:
            return

        result = outcome.for_caller(0)
        if not isinstance(result, bytes) or len(result) <= _SMALL_RESULT_BYTES:  # the leader's reply reports an error
            return

        if is_missing:
            self._missing[index] = result
        for saved in of_batches:
            saved[index] = result
