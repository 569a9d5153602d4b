"""What a method can use while a node executes it. None of it is in the instance, which is only the state."""

from __future__ import annotations

import math
from collections.abc import Callable
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any, Final, Generic, NamedTuple, Protocol

from typing_extensions import TypeVar

from .._encoding.raft_types import Command
from ..errors import DomainError

if TYPE_CHECKING:
    from ..storage import ApplyContext

_Owner = TypeVar("_Owner", default=Any)
_MAX_SECONDS: Final = 10**15
_MAX_CALL_BYTES: Final = 1 << 20


class TimerStore(Protocol):
    """The pending timers of a state: encoded calls, each with its deadline in cluster time."""

    def set(self, call: bytes, due_ms: int) -> None:
        """Add a timer, or move it."""

    def cancel(self, call: bytes) -> bool:
        """Remove a timer; return whether there was one."""

    def due(self, now_ms: int, limit: int) -> list[bytes]:
        """Return the first calls that are due, ordered by their deadlines, and then by their bytes."""


class Timers(Generic[_Owner]):
    """The timers of a :class:`Replicated`: commands that are stored in the state, and run at a later cluster time.

    They run in the order of their deadlines, once, and never early. They can be late, as during an election. If a call
    is refused, the nodes log that, and drop it.

    Two calls are equal if they have the same method and the same arguments, of the same types.
    """

    def __init__(self, store: TimerStore, encode: Callable[[Any], bytes], now_ms: int) -> None:
        self._store = store
        self._encode = encode
        self._now_ms = now_ms
        self._changed: set[bytes] = set()

    def set(self, call: Command[Any, _Owner], *, after: float) -> None:
        """Store a copy of a call, and run it after so many seconds. This replaces the timer of an equal call.

        :raises DomainError: with the reason ``invalid_timer``, if the time is negative, NaN or above 10^15, or
            if the call takes more than 1 MiB. So a value from a client refuses its command, and is no bug.
        :raises ConversionError: if it is not a command of this class, or an argument has the wrong type.
        :raises TypeError: if the time is no ``int`` or ``float``.
        """
        data = self._encode(call)
        if not isinstance(after, int | float):
            raise TypeError(f"after must be a number of seconds, such as timedelta.total_seconds(), not {after!r}")
        if not 0 <= after <= _MAX_SECONDS:
            raise DomainError("invalid_timer", f"after must be a number of seconds from 0 to 10^15, not {after!r}")
        if len(data) > _MAX_CALL_BYTES:
            raise DomainError("invalid_timer", f"the call has {len(data)} bytes, and a timer at most {_MAX_CALL_BYTES}")
        self._changed.add(data)
        self._store.set(data, self._now_ms + math.ceil(after * 1000))

    def cancel(self, call: Command[Any, _Owner]) -> bool:
        """Remove the timer of an equal call; return whether there was one."""
        data = self._encode(call)
        self._changed.add(data)
        return self._store.cancel(data)


class Running(NamedTuple):
    """The call that is being executed. ``context`` and ``timers`` are None in a query."""

    instance: object
    context: ApplyContext | None
    timers: Timers | None
    db: Any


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
