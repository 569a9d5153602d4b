"""Client sessions, which number the writes so that the cluster can detect duplicates."""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from itertools import count, islice
from typing import Final, TypeVar

from ..errors import DeadlineExceeded, OutcomeUnknown, OutOfSpace, SessionExpired, SessionSequenceStale
from .synchronization import Event, Slots, Timing, wait

_T = TypeVar("_T")
WINDOW: Final = 64
"""Maximum span of sequence numbers from the oldest unfinished write to the newest. The cluster keeps this
many replies. A write that falls out of the window is refused, and never applied twice."""
_WRITES: Final = 8 * WINDOW
"""The maximum number of writes in progress. Further ones wait before they get a sequence number."""
_REGISTRATION_SECONDS: Final = 4.0
"""How long writes wait while another write registers a session. There is a limit because that write may be stuck: its
event loop may have stopped, or a signal handler may have interrupted it."""


class _Session:
    def __init__(self, number: int) -> None:
        self.number = number
        self.sequences = count(1)
        """Unlike ``+=``, this never gives two threads the same number."""
        self.last = 0
        self.unfinished: set[int] = set()
        """The sequence numbers of writes in progress."""
        self.has_large_reply = False

    def next_sequence(self) -> int:
        """Return a new number. If no write needs its reply any more, push a large one out of the window."""
        skipped = 0
        if self.has_large_reply and not self.unfinished:
            self.has_large_reply = False
            skipped = WINDOW
        self.last = sequence = next(islice(self.sequences, skipped, None))
        return sequence

    @property
    def is_full(self) -> bool:
        """Whether another sequence number would push an unfinished write out of the window."""
        return self.last + 1 - WINDOW in self.unfinished


class Sessions:
    """Registers a session when a write needs one: the first time, after an expiry, and when all others are full.

    :param register: registers a session within a number of seconds, and returns its number.
    """

    def __init__(self, timing: Timing, register: Callable[[float], Awaitable[int]]) -> None:
        self._timing = timing
        self._register = register
        self._slots = Slots(timing, _WRITES, "writes")
        self._sessions: list[_Session] = []
        self._registration = Event[None](), -math.inf
        """An event that is set when the latest registration ends, and the time until which others wait for that. They
        are one attribute, so that another thread never sees only one of them changed."""

    def write(self, send: Callable[[int, int, float], Awaitable[_T]], timeout: float) -> Awaitable[_T]:
        """Send a write in a session.

        :param send: sends the write with a session and a sequence within some seconds, and may retry. It may raise
            :exc:`SessionExpired` or :exc:`SessionSequenceStale` only if the write was certainly not applied.
            With the session 0, it must not retry after an unknown outcome.
        :raises DeadlineExceeded: if the write was not sent in time.
        """
        return self._slots.run(partial(self._write, send), timeout)

    async def _write(self, send: Callable[[int, int, float], Awaitable[_T]], timeout: float) -> _T:
        seconds = self._timing.seconds
        end = seconds() + timeout
        while True:
            left = end - seconds()
            if not left > 0:
                raise DeadlineExceeded("the wait for other writes of this client", timeout)

            session = self._session_with_room()
            if session is None:
                try:
                    await self._open(left)
                except OutOfSpace:
                    # Full disks refuse a client's session. The node then sends a deletion in its own.
                    return await send(0, 0, end - seconds())
                continue

            sequence = session.next_sequence()
            try:
                session.unfinished.add(sequence)
                return await send(session.number, sequence, left)
            except SessionExpired:
                with suppress(ValueError):  # another write has noticed it first
                    self._sessions.remove(session)
            except SessionSequenceStale:
                pass  # the cluster's window is smaller than the default
            finally:
                session.unfinished.discard(sequence)

    def got_large_reply(self, number: int) -> None:
        """Have the cluster drop a session's replies soon. They may hold deleted data, and so keep disks full."""
        for each in self._sessions:
            if each.number == number:
                each.has_large_reply = True

    def _session_with_room(self) -> _Session | None:
        for each in self._sessions:
            if not each.is_full:
                return each
        return None

    async def _open(self, timeout: float) -> None:
        """Register a session, or wait for the write that does."""
        now = self._timing.seconds()
        ended, until = self._registration
        if not ended.is_set and now < until:
            await wait(self._timing, min(timeout, until - now), ended)
            if self._session_with_room() is None:
                # If many writes are being cancelled, each would start a registration, and its end wake all the others.
                await wait(self._timing, 0)
            return

        ended = Event()
        try:
            self._registration = ended, now + _REGISTRATION_SECONDS
            self._sessions.append(_Session(await self._register(timeout)))
        except OutcomeUnknown:  # this concerns only the registration; the write was not sent
            raise DeadlineExceeded("the registration of a session", timeout) from None
        finally:
            ended.set()
