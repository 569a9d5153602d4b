"""The state changes that a node reports to its subscribers."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, Generic, TypeAlias

from ..._encoding.raft_types import Request, Response
from ...errors import CallFailed, DomainError


@dataclass(frozen=True, slots=True)
class CommandApplied(Generic[Request, Response]):
    """A command was applied. Each subscriber gets its own copy.

    The command, the result and the error have the classes of the newest application, also while ``previous`` runs.

    :param index: the index of the command's entry in the log.
    :param command: what ``apply`` received.
    :param result: what it returned; None if there is an error.
    :param error: the error with which it was refused, or None.
    """

    index: int
    command: Request
    result: Response | None
    error: DomainError | CallFailed | None = None


@dataclass(frozen=True, slots=True)
class TimerFired:
    """Timers were run.

    :param index: the index of the timer entry in the log.
    :param result: a copy of what ``on_timer`` returned; None if only a lease has ended.
    """

    index: int
    result: Any


@dataclass(frozen=True, slots=True)
class SnapshotRestored:
    """A snapshot has replaced the state. The changes that led to it are not reported, so read the state again.

    A node restores a snapshot when it starts, and when it is far behind the leader. Subscribers also get this change:

    - after a migration, and after a state machine's ``on_version`` or :ref:`on_new_cluster <new-cluster>`;
    - when a member ceases to :ref:`stand aside <standing-aside>`, in place of the changes that it has withheld;
    - in place of a change that cannot be copied, such as a result that is a generator. The node logs the failure;
    - in place of a change of a ``previous`` application that cannot be converted to the new classes. An example is a
      timer of ``previous`` whose result contains an instance of one of your classes.

    :param index: the index of the last entry that the snapshot includes.
    """

    index: int


Change: TypeAlias = CommandApplied[Request, Response] | TimerFired | SnapshotRestored
"""Any change of the state that a node reports to its subscribers."""
