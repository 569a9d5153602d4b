"""Calls the methods of ``ICheckpoints`` in a replay without a node, so that it fails where a node would stop."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from ...errors import ApplyFailed
from ...raft import LogId
from ...storage import ICheckpoints
from .._snapshots._checkpoint_record import IN_DOUBT
from .._snapshots._checkpoints import CHECKPOINT_BYTES, ROLLED_BACK, name_of_commit
from .._snapshots._sqlite import OwnCommits
from .._state._applied import AppliedState


class OfflineTransaction:
    """The open transaction of a replica's machine. It notices a rollback in the same way as ``Checkpoints``.

    Its methods do nothing for a machine without checkpoints.

    :param call: calls a method of the machine. It takes an entry's id, a name for errors, the method and its arguments.
    """

    def __init__(self, state: AppliedState, call: Callable[..., Any]) -> None:
        self._machine: ICheckpoints | None = ICheckpoints(state.machine, None)
        self._state = state
        self._call = call
        self._own_commits = OwnCommits()
        self._is_dropped = False
        """Whether the transaction has deleted the record."""
        self._first_entry = 0
        self._bytes_before = 0

    def before_change(self) -> None:
        """Delete the record where a node would. A machine may rely on that call to begin its transaction."""
        if self._machine is None or self._is_dropped:
            return
        state = self._state
        if not self._call(state.last, "last_checkpoint", self._machine.last_checkpoint):
            self.commit()  # a rollback shows only if it brings a record back

        self._call(state.last, "drop_checkpoint", self._machine.drop_checkpoint)
        self._is_dropped = True
        self._first_entry = state.index + 1
        self._bytes_before = state.bytes
        self._own_commits.watch(state.machine)

    def after_call(self, at: LogId, what: str) -> None:
        """Fail after a rollback. Commit if the transaction is large, or if its rollback would not be noticed.

        :param what: names the code of the application that has just run.
        """
        if self._machine is None or not self._is_dropped:
            return
        if self._call(at, "last_checkpoint", self._machine.last_checkpoint):
            raise ApplyFailed(at.index, at.term, what, f"the working directory cannot be used: {ROLLED_BACK}")

        is_large = self._state.bytes - self._bytes_before >= CHECKPOINT_BYTES
        if self._own_commits.has_begun_again() or is_large:
            self.commit()

    def commit(self, what: str = "") -> None:
        """Commit all changes.

        :param what: names them in an error; by default, the entries of the transaction.
        """
        if self._machine is None:
            return
        last = self._state.last
        if not what:
            what = name_of_commit(self._first_entry, last.index) if self._is_dropped else "checkpoint"
        self._call(last, what, self._machine.checkpoint, IN_DOUBT)
        self._is_dropped = False
