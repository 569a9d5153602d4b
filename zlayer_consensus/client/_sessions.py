"""Client sessions, which number the writes so that the cluster can detect duplicates."""

from __future__ import annotations

from collections import deque
from collections.abc import Awaitable, Callable
from typing import Final, TypeVar

from twisted.internet.defer import Deferred
from twisted.internet.interfaces import IReactorTime

from ..errors import DeadlineExceeded, OutOfSpace, SessionExpired, SessionSequenceStale

_T = TypeVar("_T")
_WINDOW: Final = 64
"""Maximum span of sequence numbers from the oldest unfinished write to the newest. The cluster keeps this
many replies."""
_MAX_SESSIONS: Final = 8


class _Session:
    def __init__(self, number: int) -> None:
        self.number = number
        self.last = 0
        self.unfinished: dict[int, None] = {}
        """The sequence numbers of writes in progress, oldest first."""

    @property
    def is_full(self) -> bool:
        return bool(self.unfinished) and self.last - next(iter(self.unfinished)) >= _WINDOW - 1


class Sessions:
    """Registers a session when a write needs one: the first time, after an expiry, and when all others are full.

    :param register: registers a session within a number of seconds, and returns its number.
    """

    def __init__(self, clock: IReactorTime, register: Callable[[float], Awaitable[int]]) -> None:
        self._clock = clock
        self._register = register
        self._is_registering = self._is_waking = False
        self._sessions: list[_Session] = []
        self._waiting: deque[Deferred[None]] = deque()

    async def write(self, send: Callable[[int, int, float], Awaitable[_T]], timeout: float) -> _T:
        """Send a write in a session.

        :param send: sends the write with a session and a sequence within some seconds, and may retry. It may raise
            :exc:`SessionExpired` or :exc:`SessionSequenceStale` only if the write was certainly not applied.
            With the session 0, it must not retry after an unknown outcome.
        :raises DeadlineExceeded: if the write was not sent in time.
        """
        end = self._clock.seconds() + timeout
        while True:
            try:
                session = await self._open(end, timeout)
            except OutOfSpace:
                # Full disks accept no new session, but they accept a command that frees space, which is the way out.
                return await send(0, 0, end - self._clock.seconds())
            sequence = session.last = session.last + 1
            session.unfinished[sequence] = None
            self._wake()  # writes that were waiting for the registration
            try:
                return await send(session.number, sequence, end - self._clock.seconds())
            except SessionExpired:
                if session in self._sessions:
                    self._sessions.remove(session)
            except SessionSequenceStale:
                pass  # the cluster's window is smaller than the default
            finally:
                del session.unfinished[sequence]
                self._wake()

    async def _open(self, end: float, timeout: float) -> _Session:
        """Return a session that has room for another write."""

        def timed_out(_result: object, _seconds: float) -> None:
            raise DeadlineExceeded("the wait for other writes of this client", timeout)

        while True:
            left = end - self._clock.seconds()
            if left <= 0:
                timed_out(None, 0)
            if (session := self._with_room()) is not None:
                return session
            if self._may_register:
                self._is_registering = True
                try:
                    session = _Session(await self._register(left))
                    self._sessions.append(session)
                    return session
                finally:
                    self._is_registering = False
                    if session is None:
                        self._wake()
            turn: Deferred[None] = Deferred(self._waiting.remove)
            self._waiting.append(turn)
            await turn.addTimeout(left, self._clock, timed_out)

    def _with_room(self) -> _Session | None:
        return next((each for each in self._sessions if not each.is_full), None)

    @property
    def _may_register(self) -> bool:
        return not self._is_registering and len(self._sessions) < _MAX_SESSIONS

    def _wake(self) -> None:
        """Wake the waiting writes in order.

        A woken write may call this method again. Such calls must not recurse, because thousands may be waiting.
        """
        if self._is_waking:
            return
        self._is_waking = True
        while self._waiting and (self._may_register or self._with_room() is not None):
            self._waiting.popleft().callback(None)
        self._is_waking = False
