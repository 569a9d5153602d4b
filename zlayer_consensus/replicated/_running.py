"""What a method can use while a node executes it. None of it is in the instance, which is only the state."""

from __future__ import annotations

import math
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any, Final, Generic, NamedTuple, Protocol

from typing_extensions import TypeVar

from .._encoding.raft_types import Command
from ..errors import DomainError
from ._records import TIMER, Records, Timer

if TYPE_CHECKING:
    from ..storage import ApplyContext

_Owner = TypeVar("_Owner", default=Any)
_MAX_SECONDS: Final = 10**15
_MAX_CALL_BYTES: Final = 1 << 20


class _CallTypes(Protocol):
    """The methods of ``ClassTypes`` that encode stored calls."""

    def encode_stored(self, call: Any) -> bytes: ...
    def key_of(self, call: Any) -> bytes: ...


class Timers(Generic[_Owner]):
    """The timers of a :class:`Replicated`: commands that are stored in the state, and run at a later cluster time.

    They run in the order of their deadlines, take effect once, and are never early. They can be late, as during an
    election. A timer whose call is refused is dropped. One that fails stays, and is tried again after a pause that
    doubles from a second to ten minutes.

    Two calls are equal if they have the same method and the same arguments, of the same types.
    """

    def __init__(
        self, types: _CallTypes, records: Records, changed: dict[bytes, bytes | None], context: ApplyContext
    ) -> None:
        self._types = types
        self._records = records
        self._changed = changed
        self._now_ms = context.elapsed_ms

    def set(self, call: Command[Any, _Owner], *, after: float) -> None:
        """Store a copy of a call, and run it after so many seconds. This replaces the timer of an equal call.

        :raises DomainError: with the reason ``invalid_timer``, if the time is negative, NaN or above 10^15, or
            if the call takes more than 1 MiB. So a value from a client refuses its command, and is no bug.
        :raises ConversionError: if it is not a command of this class, or an argument has the wrong type.
        :raises TypeError: if the time is no ``int`` or ``float``.
        """
        data = self._types.encode_stored(call)
        if not isinstance(after, int | float):
            raise TypeError(f"after must be a number of seconds, such as timedelta.total_seconds(), not {after!r}")
        if not 0 <= after <= _MAX_SECONDS:
            raise DomainError("invalid_timer", f"after must be a number of seconds from 0 to 10^15, not {after!r}")
        if len(data) > _MAX_CALL_BYTES:
            raise DomainError("invalid_timer", f"the call has {len(data)} bytes, and a timer at most {_MAX_CALL_BYTES}")
        timer = Timer(data, self._now_ms + math.ceil(after * 1000), self._now_ms)
        self._changed[TIMER + self._types.key_of(call)] = timer.encode()

    def cancel(self, call: Command[Any, _Owner]) -> bool:
        """Remove the timer of an equal call; return whether there was one."""
        key = TIMER + self._types.key_of(call)
        is_set = self._changed.get(key, self._records.items.get(key)) is not None
        if is_set:
            self._changed[key] = None
        return is_set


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
