"""Admission control: limits on the event loop time, request slots and memory that a node's clients may use.

This module is independent of protocols. A listener consults it before it parses a request, while it handles one, and
whenever it buffers bytes for a connection. Every protocol keeps to the same rules:

- A request takes a slot only when its client's right is checked, and it has arrived.
- Work for many things is spread over the turns of the event loop, also when they end.
- A response waits for its client only as bytes that are counted here, and that are freed as soon as they are forfeited.
"""

from __future__ import annotations

from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from enum import Enum
from functools import partial
from typing import Any, Final, Protocol, TypeVar

from twisted.internet.defer import Deferred
from twisted.internet.task import deferLater
from twisted.logger import Logger, LogLevel

from .._util.backoff import backoff
from ..errors import Overloaded

__all__ = [
    "ABORTS_PER_TURN",
    "TURN_SECONDS",
    "WITHOUT_SLOT",
    "Admission",
    "Holder",
    "RefusalLog",
    "RequestKind",
    "TimeBudget",
    "abort_all",
    "in_turns",
]

TURN_SECONDS: Final = 0.01
"""The total time for which deferrable work may occupy the event loop in one turn."""
ABORTS_PER_TURN: Final = 16
"""How many connections one event may abort in a turn of the event loop. Each takes up to 1 ms, but most of that in
the next turn, where a budget of time would not see it."""

_T = TypeVar("_T")

_SMALL_DIVISOR: Final = 1024
"""A connection has little data if it takes at most this fraction of the memory."""
_MIN_LOG_INTERVAL: Final = 10.0
_MAX_LOG_INTERVAL: Final = 600.0


class RequestKind(Enum):
    """What a request is for. Each kind has its own slots, so that none can lock out the others."""

    PROBE = "probe"
    """Served at once, from what the node knows: health, readiness, status."""
    PUBLIC = "public"
    """Anything else that needs no right. It waits its turn like :attr:`DATA`, but takes no slot."""
    ADMINISTRATION = "administration"
    """Operators' requests, which must get through even when the node is overloaded."""
    DATA = "data"
    """Reads and writes of clients, and everything else."""
    WATCH = "watch"
    """Streams of changes, which have no end. Each takes a slot of :attr:`DATA`, too, but they cannot take them all."""

    __hash__ = object.__hash__  # Enum's own is written in Python


WITHOUT_SLOT: Final = (RequestKind.PROBE, RequestKind.PUBLIC)
"""The kinds of requests that anybody may send. If they took slots, anybody could lock out the authenticated clients."""
_NAMES: Final = {
    RequestKind.ADMINISTRATION: "requests for administration",
    RequestKind.DATA: "requests for data",
    RequestKind.WATCH: "watches",
}


class _Queue:
    """Queued work, served round-robin by caller, so that a thousand requests of one client do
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


class TimeBudget:
    """Spreads work for clients and peers over the turns of the event loop.

    All such work shares one budget of time in each turn. What does not fit waits for a later turn, so timers,
    heartbeats and votes are delayed by at most two budgets, each plus one work item: the next turn's work may run
    before a timer that has just become due. At least one item runs in each turn.

    :param clock: monotonic time, ``seconds()`` and ``callLater``.
    :param seconds: the budget of a turn.
    """

    def __init__(self, clock: Any, seconds: float = TURN_SECONDS) -> None:
        self.clock = clock
        self._seconds = seconds
        self._end: float | None = None
        """When this turn's budget is used up; None before the first work of a turn."""
        self._urgent = _Queue()
        self._waiting = _Queue()

    @property
    def over(self) -> bool:
        """Whether the budget of this turn is used up. The first access in a turn starts the clock."""
        now = self.clock.seconds()
        if self._end is None:
            self._end = now + self._seconds
            self.clock.callLater(0, self._next)
            return False
        return bool(now >= self._end)

    def may_start(self, urgent: bool = False) -> bool:
        """Return whether a work item may start now. If not, pass it to :meth:`later`.

        Work that is not urgent may not overtake queued work.
        """
        return not (self._urgent.size or (self._waiting.size and not urgent) or self.over)

    def later(self, work: Callable[[], object], urgent: bool = False, caller: str = "") -> None:
        """Call ``work`` in a later turn. It must not raise.

        :param caller: the client that the work is for. Callers take turns; the work of each is done in order.
        """
        queue = self._urgent if urgent else self._waiting
        queue.add(work, caller)
        if self._end is None:
            _ = self.over  # starts the clock, and so schedules the next turn

    def wait(self, caller: str = "") -> Deferred[None]:
        """Return a Deferred that fires in a later turn; see :meth:`later`."""
        waiting: Deferred[None] = Deferred()
        self.later(lambda: None if waiting.called else waiting.callback(None), caller=caller)
        return waiting

    def _next(self) -> None:
        """Start a new turn, and run queued work, alternating between urgent and other work."""
        self._end = None
        here = self._urgent
        there = self._waiting
        # Work that is added meanwhile belongs to the next turn, also if the clock stands still.
        for _ in range(here.size + there.size):
            if self.over:
                break
            queue = here if here.size else there
            queue.take()()
            here, there = there, here


def in_turns(budget: TimeBudget, items: Iterable[_T], work: Callable[[_T], object], caller: str) -> Deferred[None]:
    """Clean up many things: call ``work`` with each item, at once while the budget lasts, and then in later turns.

    That is urgent. Behind other work, the things would keep memory that is no longer counted.

    :return: a Deferred that fires after the last one. Cancelling it does not stop the work.
    """

    async def run() -> None:
        for item in items:
            if budget.over:
                turn: Deferred[None] = Deferred()
                budget.later(partial(turn.callback, None), urgent=True, caller=caller)
                await turn
            work(item)

    done: Deferred[None] = Deferred()
    _ = Deferred.fromCoroutine(run()).chainDeferred(done)
    return done


def abort_all(clock: Any, connections: Sequence[_T], abort: Callable[[_T], object]) -> Deferred[None]:
    """Abort connections: the first :data:`ABORTS_PER_TURN` at once, and as many in each later turn of the event loop.

    :param abort: is called with each of them, which may have closed meanwhile.
    :return: a Deferred that fires after the last one.
    """

    async def run() -> None:
        for number, connection in enumerate(connections):
            if number and not number % ABORTS_PER_TURN:
                await deferLater(clock, 0)
            abort(connection)

    return Deferred.fromCoroutine(run())


class Holder(Protocol):
    """A connection that has buffered data."""

    def forfeit(self) -> None:
        """Drop this connection's buffered data, because others need the memory."""


class Admission:
    """Admits the requests of one listener.

    :param budget: divides the time of the event loop. Share it with everything else that does work for clients.
    :param slots: how many requests of each kind may wait or be executed at a time. Other kinds have no limit.
    :param memory: how many bytes may be buffered for all connections together: incomplete or queued requests, and
        responses that the client has not read.
    """

    def __init__(self, budget: TimeBudget, slots: dict[RequestKind, int], memory: int) -> None:
        self.budget = budget
        self.memory = memory
        self.kept = 0
        """The number of bytes currently buffered."""
        self.refused = 0
        """How many requests were refused for lack of a slot or of memory."""
        self._limits = slots
        self._used = dict.fromkeys(slots, 0)
        self._clients = {kind: Counter[str]() for kind in slots}
        """How many slots each client has."""
        self._offers: dict[RequestKind, dict[Callable[[], object], None]] = defaultdict(dict)
        """The functions of :meth:`offer_slot`, oldest first."""
        self._shortage = (float("-inf"), "")
        """When a request last found no slot, and who had them."""
        # The sizes of the small and of the large holders, oldest first.
        self._small: dict[Holder, int] = {}
        self._large: dict[Holder, int] = {}
        self._small_bytes = 0

    def enter(self, kind: RequestKind, client: str) -> None:
        """Take the slots that a request needs. Return them with :meth:`leave`.

        :param client: who is named if the slots run out.
        :raises Overloaded: if there is none.
        """
        self._take(kind, client)
        if kind is RequestKind.WATCH:
            try:
                self._take(RequestKind.DATA, client)
            except Overloaded:
                self._release_slot(kind, client)
                raise

    def leave(self, kind: RequestKind, client: str) -> None:
        """Return the slots of a request."""
        self._release_slot(kind, client)
        if kind is RequestKind.WATCH:
            self._release_slot(RequestKind.DATA, client)

    @contextmanager
    def slot(self, kind: RequestKind, client: str) -> Iterator[None]:
        """Hold one slot of exactly this kind. With ``WATCH``, it makes a request for data count as a watch.

        :raises Overloaded: if there is none.
        """
        self._take(kind, client)
        try:
            yield
        finally:
            self._release_slot(kind, client)

    def offer_slot(self, kind: RequestKind, abort: Callable[[], object]) -> None:
        """Have a request give way to the next one that finds no free slot.

        :param abort: ends the request, and calls :meth:`withdraw_offer` and :meth:`leave` before it returns.
        """
        self._offers[kind][abort] = None

    def withdraw_offer(self, kind: RequestKind, abort: Callable[[], object]) -> None:
        """Undo :meth:`offer_slot`, if that was called."""
        self._offers[kind].pop(abort, None)

    def _take(self, kind: RequestKind, client: str) -> None:
        if kind not in self._limits:
            return
        if self._offers[kind] and not self.free_slots(kind):
            abort_oldest = next(iter(self._offers[kind]))
            abort_oldest()
        if not self.free_slots(kind):
            self.refused += 1
            self._shortage = self.budget.clock.seconds(), f"it was serving {self.usage(kind)}"
            raise Overloaded(_NAMES[kind], self._limits[kind])
        self._used[kind] += 1
        self._clients[kind][client] += 1

    def _release_slot(self, kind: RequestKind, client: str) -> None:
        if kind in self._limits:
            self._used[kind] -= 1
            clients = self._clients[kind]
            clients[client] -= 1
            if not clients[client]:
                clients.pop(client)

    @property
    def taken(self) -> int:
        """The number of slots in use."""
        return sum(self._used.values())

    def free_slots(self, kind: RequestKind) -> int:
        """Return how many slots of a limited kind are free."""
        return self._limits[kind] - self._used[kind]

    def usage(self, kind: RequestKind) -> str:
        """Describe how many slots of a limited kind are taken, and by whom."""
        text = f"{self._used[kind]:,} of {self._limits[kind]:,} possible {_NAMES[kind]}"
        for client, count in self._clients[kind].most_common(1):
            text += f"; the client {client} has the most, {count:,}"
        return text

    def shortage(self, seconds: float) -> str:
        """Describe who had the slots when a request last found none; empty unless that was within so many seconds."""
        refused_at, text = self._shortage
        return text if self.budget.clock.seconds() - refused_at < seconds else ""

    def keep(self, holder: Holder, size: int) -> None:
        """Set how many bytes are buffered for a connection.

        If the total exceeds the limit, the connections that have been buffering longest lose their data. A well-behaved
        client needs the memory only briefly. Those with little data are spared, unless they take half of the memory
        together. Otherwise an ordinary request that waits for its turn would be lost to a few large, unread responses.
        """
        holders = self._large if size > self.memory // _SMALL_DIVISOR else self._small
        if size == 0 or holder not in holders:
            self._release(holder)
        if size:
            self._count(holders, size - holders.get(holder, 0))
            holders[holder] = size
        while self.kept > self.memory:
            oldest = next(iter(self._small if self._small_bytes > self.memory // 2 else self._large))
            self._release(oldest)
            self.refused += 1
            oldest.forfeit()

    def _release(self, holder: Holder) -> None:
        holders = self._large if holder in self._large else self._small
        self._count(holders, -holders.pop(holder, 0))

    def _count(self, holders: dict[Holder, int], change: int) -> None:
        self.kept += change
        if holders is self._small:
            self._small_bytes += change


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
        self._suppressed = 0
        self._reason = ""
        self._pauses = backoff(_MIN_LOG_INTERVAL, _MAX_LOG_INTERVAL)

    def log(self, text: str, level: Any = LogLevel.warn, **fields: Any) -> None:
        """Log a refusal, or count it.

        :param text: a format string for ``fields``. The number of refusals without a line is added to it.
        :param fields: the values. Callables are evaluated only if the line may be logged. ``reason`` identifies
            repeats.
        """
        now = self._seconds()
        if now < self._next:
            self._suppressed += 1
            return
        self._next = now + _MIN_LOG_INTERVAL
        values = {name: value() if callable(value) else value for name, value in fields.items()}
        reason = values.get("reason", text)
        if reason != self._reason:
            self._reason = reason
            self._pauses = backoff(_MIN_LOG_INTERVAL, _MAX_LOG_INTERVAL)
        elif now < self._again:
            self._suppressed += 1
            return
        if self._suppressed:
            text += " ({suppressed} more since the last such line)"
        self._log.emit(level, text, suppressed=self._suppressed, **values)
        self._again = now + next(self._pauses)
        self._suppressed = 0
