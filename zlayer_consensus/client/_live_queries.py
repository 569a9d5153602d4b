"""Waits for the results of live queries. Those of an event loop share two connections; a thread has one of its own.

Sharing needs a set of waits at one member. Behind a balancer, the next request may reach another one, so there each
request has one wait, and depends on no earlier request. A member that gets it again goes on with the same wait, so an
evaluation may take longer than a poll.
"""

from __future__ import annotations

import math
from collections import deque
from functools import partial
from itertools import count, islice
from secrets import randbits
from typing import Final, NamedTuple
from weakref import WeakValueDictionary

from .._calls.read_sets import LiveResult
from .._calls.retries import is_temporary
from .._calls.timeouts import WAITING_FOR_RESULT
from .._calls.waiting import Event, Slots, reply_margin, wait
from .._encoding.calls import OTHER_RELEASE, RESULT, WAIT_SECONDS, Reply
from .._encoding.live_queries import (
    MAX_CHANGES,
    RANDOM_NUMBERS,
    Changes,
    Wait,
    WaitReply,
    decode_results,
    encode_changes,
)
from ..errors import ClientClosed, ConsensusError, DeadlineExceeded, InternalError, RequestRefused
from ._calls import Calls
from ._drivers._driver import Loop
from ._drivers._responses import CallResponse
from ._members import Members

_ROUND_SECONDS: Final = 30.0
"""The timeout of each call. It leaves time to try several silent members."""
_PAUSE_SECONDS: Final = 0.5
_MOMENT_SECONDS: Final = 0.05
_MANY_LOSSES: Final = 5
"""If so many sets in a row are lost, the members have no room for them."""
_WARNING_SECONDS: Final = 600.0
_REQUEST_BYTES: Final = 32 << 10
_RECENT_SETS: Final = 8
_MOVES, _MOVES_SECONDS = 3, 60.0
"""An address is that of a balancer while it has led to another member so often in that time. A failover is one move."""
_BALANCED_WAITS: Final = 200
"""So many waits at a time have a connection to a balancer. With its defaults, nginx passes on 256."""
_LEADING_TRIES: Final = 8
"""A call for the leading release is repeated so often, since a balancer may pass it to another member each time."""
_SHORTEST_STAY, _LONGEST_STAY = 1.0, 30.0
"""For so many seconds after it has not reached the leading release, the client accepts any. They double each time."""


class _Results(NamedTuple):
    """The result of a call, after the URL and the id of the member that has sent it."""

    member: str
    node: bytes
    set_id: bytes
    replies: list[WaitReply]


class LiveQueries:
    """The live queries of one client."""

    def __init__(self, members: Members, calls: Calls) -> None:
        self.driver = members.caller.driver
        self._members = members
        self._calls = calls
        self._sets: WeakValueDictionary[Loop, _Set] = WeakValueDictionary()
        self._recent: deque[_Set] = deque(maxlen=_RECENT_SETS)
        """Keeps sets between two waits. Otherwise each result of a loop would leave one at the member for a while."""
        self._member = ""
        """Where new sets go; empty until it is chosen."""
        self._stays_until = -math.inf
        self._stay_seconds = _SHORTEST_STAY
        self._losses = 0
        self._warn_at = -math.inf
        self._nodes: dict[str, bytes] = {}
        """By URL, the id of the member that has responded last."""
        self._moves = deque([-math.inf] * _MOVES, _MOVES)
        """When that has last changed."""
        self._slots = Slots(self.driver, _BALANCED_WAITS, "live queries")

    @property
    def is_balanced(self) -> bool:
        """Whether requests to one address reach different members."""
        return self.driver.seconds() < self._moves[0] + _MOVES_SECONDS

    async def next_result(self, query: bytes, known: bytes, timeout: float | None) -> LiveResult:
        """Return a result whose digest is not ``known``, from a state that has all writes before this call.

        It goes on however long the cluster is unavailable. None is no time limit.
        """
        driver = self.driver
        limit = math.inf if timeout is None else timeout
        end = driver.seconds() + limit
        cause = None
        single = Wait(RANDOM_NUMBERS + randbits(62), query, known)
        while not driver.closed.is_set:
            try:
                if (result := await self._attempt(single, end)) is not None:
                    return result
                cause = None
                if end - driver.seconds() <= 2 * reply_margin(limit):  # the node has used all that it was given
                    break
            except ConsensusError as error:
                if not is_temporary(error):
                    raise
                cause = error
                if end - driver.seconds() <= _PAUSE_SECONDS + reply_margin(limit):
                    break
                await self.pause(error)
        raise (ClientClosed() if driver.closed.is_set else DeadlineExceeded(WAITING_FOR_RESULT, limit)) from cause

    async def _attempt(self, single: Wait, end: float) -> LiveResult | None:
        if (loop := self.driver.loop()) is None:
            reply = await self._wait_alone(single, end)
        elif self.is_balanced:
            reply = await self._wait_in_turn(single, end)
        else:
            if (own := self._sets.get(loop)) is None:
                own = self._sets[loop] = _Set(self, loop)
                self._recent.append(own)
            reply = await own.wait(single.query, single.known, end)
        if reply is None:
            return None
        if reply.status != RESULT:
            raise CallResponse.of(Reply(0, reply.status, reply.data, 0), ()).error() or InternalError()
        return LiveResult(reply.digest, reply.data)

    async def _wait_in_turn(self, own: Wait, end: float) -> WaitReply | None:
        """Wait for the time of one poll, as soon as there is a connection to the balancer for that."""
        since = self.driver.seconds()

        async def poll(_seconds: float) -> WaitReply | None:
            if self.driver.seconds() - since > WAIT_SECONDS / 2:
                self._warn(
                    f"live queries are late, because only {_BALANCED_WAITS} wait at a time behind a balancer; "
                    "let it send all requests of a client to one member"
                )
            replies = (await self.send(Changes(b"", 0, [own], []), "", end)).replies
            return replies[0] if replies else None

        return await self._slots.run(poll, end - since)

    async def _wait_alone(self, own: Wait, end: float) -> WaitReply | None:
        """Wait in a set of its own. It outlasts a poll, because a new wait would start a slow evaluation over."""
        results = await self.send(Changes(b"", 0, [own], []), "", end)
        while results.set_id and not results.replies and not self.is_balanced and self._left(end) > _PAUSE_SECONDS:
            results = await self.send(Changes(results.set_id, 0, [], []), results.member, end)
        return results.replies[0] if results.replies else None

    def _left(self, end: float) -> float:
        return min(end - self.driver.seconds(), _ROUND_SECONDS)

    async def send(self, changes: Changes, member: str, end: float) -> _Results:
        """Send a call: if possible to the member that has its set, or else to the one that is chosen for new sets."""
        if not member:
            member = self._member = self._member or await self._members.choose(self._left(end))
        results = None
        try:
            results = await self._watch(encode_changes(changes), member, end)
        finally:
            if results is None or results.member not in (member, self._member):
                self._member = ""
        # A proxy may remove the member's id. Then a lost set is the only sign of a move.
        is_lost = bool(changes.set_id) and not results.set_id and results.member == member
        if self._nodes.setdefault(results.member, results.node) != results.node or (is_lost and not results.node):
            self._nodes[results.member] = results.node
            self._moves.append(self.driver.seconds())
            self._stays_until = -math.inf  # or the results of two releases would alternate
        if not results.set_id and not (changes.set_id and self.is_balanced):
            self._losses += 1
            if self._losses >= _MANY_LOSSES:
                await self.pause(f"{member} does not keep live queries; it may have reached its limit for watches", end)
        elif changes.collected is not None:
            self._losses = 0
        return results

    async def _watch(self, data: bytes, member: str, end: float) -> _Results:
        """Send a call to the leading release. If this client cannot reach that, the member serves it like a query."""
        seconds = self.driver.seconds
        if seconds() >= self._stays_until:
            if results := await self._watch_leading(data, member, end):
                return results
            until = seconds() + min(_PAUSE_SECONDS, self._left(end) / 4)
            for _ in range(_LEADING_TRIES):
                if found := await self._members.find_leading_release(self._left(end) / 4):
                    member = self._member = found
                if results := await self._watch_leading(data, member, end):
                    return results
                if seconds() >= until:
                    break
            self._stays_until = seconds() + self._stay_seconds
            self._stay_seconds = min(2 * self._stay_seconds, _LONGEST_STAY)
        return await self._calls.watch(data, member, "any", self._left(end), _parse)

    async def _watch_leading(self, data: bytes, member: str, end: float) -> _Results | None:
        try:
            results = await self._calls.watch(data, member, "leading", self._left(end), _parse)
        except RequestRefused as error:
            if error.reason != OTHER_RELEASE:
                raise
            return None
        self._stay_seconds = _SHORTEST_STAY
        return results

    async def pause(self, reason: object, end: float = math.inf) -> None:
        """Wait before the next attempt, and log why."""
        self._warn(f"watch or wait_until keeps failing, and is retried: {reason}")
        await wait(self.driver, max(0.0, min(_PAUSE_SECONDS, self._left(end))), self.driver.closed)

    def _warn(self, text: str) -> None:
        if (now := self.driver.seconds()) >= self._warn_at:
            self._warn_at = now + _WARNING_SECONDS
            self.driver.warn(text)


def _parse(response: CallResponse) -> _Results:
    return _Results(response.member, response.node, *decode_results(response.body))


class _Waiting(NamedTuple):
    wait: Wait
    end: float
    ended: Event[WaitReply | Exception]


class _Set:
    """The waits of one event loop. One call at a time adds and cancels them, and another collects their replies."""

    def __init__(self, client: LiveQueries, loop: Loop) -> None:
        self._client = client
        self._loop = loop
        self._numbers = count()
        self._waits: dict[int, _Waiting] = {}
        self._is_changing = False
        self._polled: set[bytes] = set()
        """The ids for which a poll is in progress."""
        self._error: ConsensusError | None = None
        """Why the latest call has failed, if it has."""
        self._start_over()

    def _start_over(self) -> None:
        self._id = b""
        self._member = ""
        self._collected = 0
        self._unsent = dict.fromkeys(self._waits)
        self._cancelled: list[int] = []

    async def wait(self, query: bytes, known: bytes, end: float) -> WaitReply | None:
        """Return the reply to a new wait, or None if there is none in time, or the set is given up."""
        driver = self._client.driver
        number = next(self._numbers)
        own = self._waits[number] = _Waiting(Wait(number, query, known), end, Event())
        self._unsent[number] = None
        try:
            self._go_on()
            await wait(driver, max(0.0, end - driver.seconds()), own.ended, driver.closed)
        finally:
            if number in self._waits and number not in self._unsent:
                self._cancelled.append(number)
            self._end(number, None)
            self._go_on()
        if isinstance(outcome := own.ended.value or self._error, Exception):
            raise outcome.with_traceback(None)
        return outcome

    def _end(self, number: int, outcome: WaitReply | Exception | None) -> None:
        if (found := self._waits.pop(number, None)) is not None:
            self._unsent.pop(number, None)
            found.ended.set(outcome)

    def _go_on(self) -> None:
        """Start the calls that are due. They run beside the callers, so that cancelling one affects no other."""
        if self._client.driver.closed.is_set:
            return
        if not self._is_changing and (self._unsent or (self._id and self._cancelled)):
            self._is_changing = True
            self._loop.spawn(self._change(), self._changed)
        if self._id and self._waits and self._id not in self._polled:
            self._polled.add(self._id)
            self._loop.spawn(self._poll(self._id), partial(self._poll_ended, self._id))

    def _changed(self) -> None:
        self._is_changing = False
        self._go_on()

    def _poll_ended(self, set_id: bytes) -> None:
        self._polled.discard(set_id)
        self._go_on()

    async def _change(self) -> None:
        added = list[_Waiting]()
        size = 0
        for number in list(islice(self._unsent, MAX_CHANGES)):
            size += len(self._waits[number].wait.query)
            if added and size > _REQUEST_BYTES:
                break
            added.append(self._waits[number])
            del self._unsent[number]
        cancelled = self._cancelled[:MAX_CHANGES]
        self._cancelled = self._cancelled[MAX_CHANGES:]
        end = math.inf
        if added and (not self._id or len(added) == len(self._waits)):
            # No other wait depends on the call. It ends first, so that its callers learn why it has failed.
            end = max(each.end for each in added)
            end -= min(_MOMENT_SECONDS, (end - self._client.driver.seconds()) / 10)
        if added or (self._id and cancelled):
            await self._call(Changes(self._id, None, [each.wait for each in added], cancelled), end)

    async def _poll(self, set_id: bytes) -> None:
        if set_id == self._id:
            await self._call(Changes(set_id, self._collected, [], []), math.inf)

    async def _call(self, changes: Changes, end: float) -> None:
        results = _Results("", b"", b"", [])
        try:
            results = await self._client.send(changes, self._member, end)
            self._error = None
        except Exception as error:  # also that of the function for the token
            if isinstance(error, ConsensusError) and is_temporary(error):
                self._error = error
                if end - self._client.driver.seconds() > _PAUSE_SECONDS:
                    await self._client.pause(error)
                else:
                    for each in changes.added:
                        self._end(each.number, error)
            else:
                for number in [each.number for each in changes.added] or list(self._waits):
                    self._end(number, error)
        finally:
            if changes.set_id == self._id and results.set_id:
                self._id = results.set_id
                self._member = results.member
                self._collected += len(results.replies)
            elif changes.set_id == self._id:
                self._start_over()
        for reply in results.replies:
            self._end(reply.number, reply)
        if not self._id and self._client.is_balanced:
            for number in list(self._waits):
                self._end(number, None)
