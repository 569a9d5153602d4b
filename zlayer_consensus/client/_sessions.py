"""Client sessions, which number the writes so that the cluster can detect duplicates."""

from __future__ import annotations

from collections import deque
from collections.abc import Awaitable, Callable
from typing import Final, TypeVar

from twisted.internet.defer import Deferred
from twisted.internet.interfaces import IReactorTime

from .. import kv
from ..errors import DeadlineExceeded, OutOfSpace, SessionExpired, SessionSequenceStale

_T = TypeVar("_T")
_WINDOW: Final = 64
"""Maximum span of sequence numbers from the oldest unfinished write to the newest. The cluster keeps this
many replies."""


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
    """Registers a session when the first write needs it, and another one when that has expired.

    :param register: registers a session within a number of seconds, and returns its number.
    """

    def __init__(self, clock: IReactorTime, register: Callable[[float], Awaitable[int]]) -> None:
        self._clock = clock
        self._register = register
        self._is_registering = self._is_waking = False
        self._session: _Session | None = None
        self._waiting: deque[Deferred[None]] = deque()

    async def write(self, command: kv.Command, send: Callable[[int, int, float], Awaitable[_T]], timeout: float) -> _T:
        """Send a write in the session.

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
                if not kv.frees_space(command):
                    raise
                # Full disks accept no new session, but they accept this command, which is the way out.
                return await send(0, 0, end - self._clock.seconds())
            sequence = session.last = session.last + 1
            session.unfinished[sequence] = None
            self._wake()  # writes that were waiting for the registration
            try:
                return await send(session.number, sequence, end - self._clock.seconds())
            except SessionExpired:
                if self._session is session:
                    self._session = None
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
            if self._must_wait:
                turn: Deferred[None] = Deferred(self._waiting.remove)
                self._waiting.append(turn)
                await turn.addTimeout(left, self._clock, timed_out)
            elif self._session is None:
                self._is_registering = True
                try:
                    session = self._session = _Session(await self._register(left))
                    return session
                finally:
                    self._is_registering = False
                    if self._session is None:
                        self._wake()
            else:
                return self._session

    @property
    def _must_wait(self) -> bool:
        return self._is_registering or (self._session is not None and self._session.is_full)

    def _wake(self) -> None:
        """Wake the waiting writes in order.

        A woken write may call this method again. Such calls must not recurse, because thousands may be waiting.
        """
        if self._is_waking:
            return
        self._is_waking = True
        while self._waiting and not self._must_wait:
            self._waiting.popleft().callback(None)
        self._is_waking = False
