"""What a method can use while a node executes it. None of it is in the instance, which is only the state."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager
from contextvars import ContextVar
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import TYPE_CHECKING, Any, Final, Generic, Protocol, overload

from msgspec import Struct
from typing_extensions import TypeVar

from ..._encoding.plain import safe_repr
from ..._encoding.raft_types import Command
from ...errors import DomainError
from ._records import TIMER, Records, StoredCall, task_key
from ._schedules import seconds_in

if TYPE_CHECKING:
    from ...storage import ApplyContext

_Owner = TypeVar("_Owner", default=Any)
_MAX_SECONDS: Final = 10**15
MAX_CALL_BYTES: Final = 1 << 20


class ValueRefused(DomainError):
    """A refusal that the toolkit has raised, and not the application. No stored call is dropped for it."""

    _takes_reason = True

    def as_failure(self) -> BaseException:
        """Return the exception with which a stored call fails instead."""
        return self.__cause__ or ValueError(self.message).with_traceback(self.__traceback__)


class _CallTypes(Protocol):
    """The methods of ``ClassTypes`` that encode stored calls."""

    def stored(self, call: Any, due_ms: int, set_ms: int, is_task: bool = False) -> StoredCall: ...
    def key_of(self, call: Any) -> bytes: ...


class StoredCalls:
    """The stored calls as one command sees them.

    :param records: as they were before the command.
    :param cluster_id: a part of the ids of new tasks.
    :param max_bytes: the limit for the changes.
    """

    def __init__(
        self,
        types: _CallTypes,
        records: Records,
        context: ApplyContext,
        cluster_id: bytes,
        max_bytes: float = math.inf,
    ) -> None:
        self._max_bytes = max_bytes
        self.types = types
        self.context = context
        self.records = records
        self._cluster_id = cluster_id
        self.start({})

    def start(self, changed: Mapping[bytes, bytes | None]) -> None:
        """Begin a run of the command, with the changes that precede it. Those of an earlier run are dropped."""
        self.changed = dict(changed)
        """What the command has changed in the records."""
        self.writes = 0
        """How often it has done so."""
        self.failure: Exception | None = None
        """The error with which it fails, even if its method returns."""
        self._enqueued = self._bytes = 0
        self._undo: list[tuple[bytes, bool, bytes | None]] | None = None
        """From the first savepoint on, each key that was written, whether it had changed before, and to what."""

    def savepoint(self) -> int:
        """Return a position for :meth:`roll_back`."""
        self._undo = self._undo or []
        return len(self._undo)

    def roll_back(self, savepoint: int) -> None:
        """Undo the changes since a savepoint."""
        while self._undo and len(self._undo) > savepoint:
            key, was_changed, value = self._undo.pop()
            self._write(key, value)
            if not was_changed:
                del self.changed[key]

    def check(self) -> None:
        """Raise :attr:`failure`, if there is one."""
        if self.failure is not None:
            raise self.failure

    def get(self, key: bytes) -> StoredCall | None:
        """Return a stored call, if there is one with that key."""
        value = self.changed.get(key, self.records.items.get(key))
        return None if value is None else StoredCall.decode(value)

    def put(self, key: bytes, stored: StoredCall | None) -> None:
        """Store a call, or with None remove one.

        :raises ChangesTooLarge: at once, since a loop could otherwise fill the memory.
        """
        if self._bytes > self._max_bytes:
            from ._evaluating_machine import ChangesTooLarge

            self.failure = ChangesTooLarge(f"its timers and tasks take more than {self._max_bytes:,} bytes")
            raise self.failure
        if self._undo is not None:
            self._undo.append((key, key in self.changed, self.changed.get(key)))
        self._write(key, None if stored is None else stored.encode())
        self.writes += 1

    def _write(self, key: bytes, value: bytes | None) -> None:
        self._bytes += len(value or b"") - len(self.changed.get(key) or b"")
        self.changed[key] = value

    def enqueue(self, call: Any) -> None:
        """Store a task.

        :raises DomainError: with the reason ``invalid_task``, if the call takes more than 1 MiB.
        """
        now_ms = self.context.elapsed_ms
        task = _within_limit("task", self.types.stored(call, now_ms, now_ms, is_task=True))
        self.put(task_key(self._cluster_id, self.context.index, self._enqueued), task)
        self._enqueued += 1


def _within_limit(what: str, stored: StoredCall) -> StoredCall:
    if (size := len(stored.call)) > MAX_CALL_BYTES:
        raise ValueRefused(f"invalid_{what}", f"the call has {size} bytes, and a {what} at most {MAX_CALL_BYTES}")
    return stored


class Timers(Generic[_Owner]):
    """The timers of a :class:`Replicated`: commands that are stored in the state, and run at a later time.

    They run in the order of their deadlines, and take effect once. They can be late, as during an election, and are
    early only with ``at`` and a wrong clock. A timer whose method raises a ``DomainError`` is dropped. One that fails
    in any other way stays, and is tried again after a pause that doubles from a second to ten minutes.

    Two calls are equal if they have the same method, and their arguments are equal in Python, as 10 and 10.0 are. An
    ``__eq__`` of your own is not used: objects are compared field by field.
    """

    def __init__(self, calls: StoredCalls) -> None:
        """Use ``self.timers`` instead.

        :meta private:
        """
        self._calls = calls
        self._types = calls.types

    @overload
    def set(self, call: Command[Any, _Owner], *, after: float | timedelta) -> None: ...
    @overload
    def set(self, call: Command[Any, _Owner], *, at: datetime) -> None: ...

    def set(
        self, call: Command[Any, _Owner], *, after: float | timedelta | None = None, at: datetime | None = None
    ) -> None:
        """Store a copy of a call, and run it later. This replaces the timer of an equal call.

        :param call: a command of this class, such as ``Seats.release("A1")``.
        :param after: seconds or a ``timedelta``, in cluster time. That stands still while nobody can write.
        :param at: an aware ``datetime``, by the leader's wall clock. If it is over, that is like ``after=0``.
        :raises DomainError: with the reason ``invalid_timer``, if ``after`` is negative, NaN or above 10^15 seconds, or
            if the call takes more than 1 MiB. So a value from a client refuses its command, and is no bug.
        :raises ConversionError: if it is not a command of this class, or an argument has the wrong type.
        :raises TypeError: unless exactly one time is given, and has its type; or if ``at`` has no time zone.
        """
        now_ms = self._calls.context.elapsed_ms
        if (after is None) == (at is None):
            raise TypeError("a timer needs either after or at")
        if at is None:
            if not 0 <= (seconds := seconds_in("after", after)) <= _MAX_SECONDS:
                rule = "after must be a number of seconds from 0 to 10^15"
                raise ValueRefused("invalid_timer", f"{rule}, not {safe_repr(after)}")
            timer = self._types.stored(call, now_ms + math.ceil(seconds * 1000), now_ms)
        elif not isinstance(at, datetime):
            raise TypeError(f"at must be a datetime, not {at!r}")
        elif at.utcoffset() is None:
            raise TypeError(f"at must have a time zone, and {at} has none; use self.context.now, or datetime.now(UTC)")
        else:
            # With a deadline in the past, a timer that sets itself again would always be ahead of all others.
            due_ms = max(math.ceil(at.timestamp() * 1000), self._calls.context.time_ms)
            timer = self._types.stored(call, due_ms, now_ms)._replace(is_by_wall_clock=True)
        self._calls.put(TIMER + self._types.key_of(call), _within_limit("timer", timer))

    def cancel(self, call: Command[Any, _Owner]) -> bool:
        """Remove the timer whose call is equal to ``call``; return whether there was one."""
        key = TIMER + self._types.key_of(call)
        is_set = self._calls.get(key) is not None
        if is_set:
            self._calls.put(key, None)
        return is_set


@dataclass(frozen=True)
class TaskInfo:
    """What :func:`current_task` returns.

    :param id: is the same in every attempt, and no other task has it, also after a restore. Use it as a key for
        idempotency. It has at most 64 letters, digits and hyphens.
    :param attempt: 1, plus the number of attempts that have failed, or have no outcome because of a change of leader.
    """

    id: str
    attempt: int


CURRENT_TASK: Final = ContextVar[TaskInfo]("task")


def current_task() -> TaskInfo:
    """Return the ``id`` and the ``attempt`` of the task that is running.

    The ``id`` is text that is the same in every attempt, and that no other task has, also after a restore. The
    ``attempt`` starts at 1, and rises with each attempt that a leader starts.

    :raises RuntimeError: if the caller is not in a task.
    """
    if (found := CURRENT_TASK.get(None)) is None:
        raise RuntimeError("current_task() works only in a task. In a test, run tasks with Cluster.run_tasks()")
    return found


class Running(Struct, frozen=True):
    """The call that is being executed. ``context``, ``calls`` and ``watch`` are None in a query.

    :param watch: :meth:`Workspace.watch`.
    """

    instance: object
    context: ApplyContext | None
    calls: StoredCalls | None
    db: Any
    watch: Callable[[object], AbstractContextManager[Callable[[], bool]]] | None = None

    @property
    def timers(self) -> Timers | None:
        """The timers; None in a query."""
        return None if self.calls is None else Timers(self.calls)


RUNNING: Final = ContextVar[Running | None]("running", default=None)


def running(instance: object, name: str) -> Any:
    """Return an attribute of the call that is being executed on an instance.

    :raises RuntimeError: if there is no such call, or it is a query, which lacks that attribute.
    """
    call = RUNNING.get()
    if call is None or call.instance is not instance:
        owner = type(instance).__name__
        raise RuntimeError(
            f"self.{name} exists only while a node executes a call on its own {owner}. "
            f"In a test, send the call to zlayer_consensus.testing.Cluster({owner})"
        )
    if (found := getattr(call, name)) is None:
        raise RuntimeError(f"a query cannot use self.{name}: it has no entry in the log, and runs at one member only")
    return found
