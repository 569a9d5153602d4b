"""What the callers of a node may take from it: time on the event loop, places for requests, and memory.

Nothing here knows a protocol. Each listener asks the same object before it parses a request, while it answers one, and
whenever it keeps bytes for a connection.
"""

from __future__ import annotations

from collections import OrderedDict, deque
from collections.abc import Callable
from enum import Enum
from typing import Any, Final, Protocol

from twisted.logger import Logger, LogLevel

__all__ = ["TURN_SECONDS", "Admission", "Holder", "Kind", "RefusalLog", "Turns"]

TURN_SECONDS: Final = 0.01
"""How long all divisible work together may hold the event loop in one turn."""

_LINE_EVERY: Final = 10.0
_LEAST_OFTEN: Final = 600.0


class Kind(Enum):
    """What a request is for. Each kind has its own places, so that none can lock out the others."""

    PROBE = "probe"
    """Answered at once, from what the node knows: health, readiness, status."""
    ADMINISTRATION = "administration"
    """What an operator does, above all when the node is overloaded."""
    DATA = "data"
    """Reads and writes of clients, and everything else."""

    __hash__ = object.__hash__  # Enum's own is written in Python


class _Queue:
    """Work that waits. Each caller has one piece done before any has the next, so a thousand requests of one client do
    not delay the only request of another."""

    def __init__(self) -> None:
        self._by_caller: OrderedDict[str, deque[Callable[[], object]]] = OrderedDict()
        self.size = 0

    def add(self, work: Callable[[], object], caller: str) -> None:
        self._by_caller.setdefault(caller, deque()).append(work)
        self.size += 1

    def take(self) -> Callable[[], object]:
        caller, works = self._by_caller.popitem(last=False)
        work = works.popleft()
        if works:
            self._by_caller[caller] = works
        self.size -= 1
        return work


class Turns:
    """Divides work that others cause among the turns of the event loop.

    All such work shares one budget of time in each turn. What does not fit waits for a later turn, so that timers,
    heartbeats and votes are at most one budget and one piece of work away. At least one piece is done in each turn.

    :param clock: monotonic time, ``seconds()`` and ``callLater``.
    :param seconds: the budget of a turn.
    """

    def __init__(self, clock: Any, seconds: float = TURN_SECONDS) -> None:
        self._clock = clock
        self._seconds = seconds
        self._end: float | None = None
        """When this turn's budget is used up; None before the first work of a turn."""
        self._urgent = _Queue()
        self._waiting = _Queue()

    @property
    def over(self) -> bool:
        """Whether the budget of this turn is used up. The first question in a turn starts the clock."""
        now = self._clock.seconds()
        if self._end is None:
            self._end = now + self._seconds
            self._clock.callLater(0, self._next)
            return False
        return bool(now >= self._end)

    def may_start(self, urgent: bool = False) -> bool:
        """Return whether a piece of work may begin now. If not, pass it to :meth:`later`.

        Work that is not urgent may not overtake any that waits.
        """
        return not (self._urgent.size or (self._waiting.size and not urgent) or self.over)

    def later(self, work: Callable[[], object], urgent: bool = False, caller: str = "") -> None:
        """Call ``work`` in a later turn. It must not raise.

        :param caller: who has caused it. Callers take turns; the work of each is done in order.
        """
        (self._urgent if urgent else self._waiting).add(work, caller)
        if self._end is None:
            _ = self.over  # starts the clock, and so schedules the next turn

    def _next(self) -> None:
        """Begin a new turn with the work that waits, urgent and other work by turns."""
        self._end = None
        here, there = self._urgent, self._waiting
        # Work that is added meanwhile belongs to the next turn, also if the clock stands still.
        for _ in range(here.size + there.size):
            if self.over:
                break
            (here if here.size else there).take()()
            here, there = there, here


class Holder(Protocol):
    """A connection for which bytes are kept."""

    def forfeit(self) -> None:
        """Give up what is kept for this connection, since others need the memory."""


class Admission:
    """Admits the requests of one listener.

    :param turns: divides the time of the event loop. Share it with everything else that does work for clients.
    :param slots: how many requests of each kind may wait or be carried out at a time. Other kinds have no limit.
    :param memory: how many bytes may be kept for all connections together: requests that are not complete or have not
        begun, and answers that nobody reads.
    """

    def __init__(self, turns: Turns, slots: dict[Kind, int], memory: int) -> None:
        self.turns = turns
        self.memory = memory
        self.kept = 0
        """The bytes that are kept at present."""
        self.refused = 0
        """How many requests were refused because there was no place for them, or no memory."""
        self._slots = dict(slots)
        self._holders: dict[Holder, int] = {}

    def enter(self, kind: Kind) -> bool:
        """Take a place for a request, and return whether there was one. Give it back with :meth:`leave`."""
        free = self._slots.get(kind, 1)
        if free <= 0:
            self.refused += 1
            return False
        if kind in self._slots:
            self._slots[kind] = free - 1
        return True

    def leave(self, kind: Kind) -> None:
        """Give back a place."""
        if kind in self._slots:
            self._slots[kind] += 1

    def keep(self, holder: Holder, size: int) -> None:
        """Set how many bytes are kept for a connection.

        If that is too much in total, those connections have to give theirs up that have kept some for the longest time:
        an honest client needs the memory for moments.
        """
        before = self._holders.get(holder, 0)
        if size == before:
            return
        self.kept += size - before
        if size:
            self._holders[holder] = size
        else:
            del self._holders[holder]
        while self.kept > self.memory:
            oldest = next(iter(self._holders))
            self.kept -= self._holders.pop(oldest)
            self.refused += 1
            oldest.forfeit()


class RefusalLog:
    """Logs refused callers, at most one in ten seconds, so that none of them can fill the log.

    While the reason stays the same, the lines become rarer, down to one in ten minutes.

    :param log: where the lines go.
    :param seconds: returns monotonic seconds.
    """

    def __init__(self, log: Logger, seconds: Callable[[], float]) -> None:
        self._log = log
        self._seconds = seconds
        self._next = self._again = seconds()
        self._unsaid = 0
        self._reason = ""
        self._pause = _LINE_EVERY

    def log(self, text: str, level: Any = LogLevel.warn, **fields: Any) -> None:
        """Log a refusal, or count it.

        :param text: a format string for ``fields``. The number of refusals without a line is added to it.
        :param fields: a function is called for its value, if the line may be written. ``reason`` says why.
        """
        now = self._seconds()
        if now < self._next:
            self._unsaid += 1
            return
        self._next = now + _LINE_EVERY
        values = {name: value() if callable(value) else value for name, value in fields.items()}
        reason = values.get("reason", text)
        if reason != self._reason:
            self._reason, self._pause = reason, _LINE_EVERY
        elif now < self._again:
            self._unsaid += 1
            return
        else:
            self._pause = min(2 * self._pause, _LEAST_OFTEN)
        if self._unsaid:
            text += " ({unsaid} more since the last such line)"
        self._log.emit(level, text, unsaid=self._unsaid, **values)
        self._again, self._unsaid = now + self._pause, 0
