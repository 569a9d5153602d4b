"""The parts of watches, leases, locks and elections that never wait, and so are the same for both interfaces."""

from __future__ import annotations

import weakref
from collections import deque

from ...._adapters.methods import Attribute, Proxy
from ...._adapters.reactor import PrivateReactor
from .. import Compare, Election, Event, Lease, Lock, WatchStream


class BaseWatchStream(Proxy[WatchStream]):
    """Keeps a watch's events until the caller has taken them, so that an interrupted read loses none."""

    def __init__(self, reactor: PrivateReactor, target: WatchStream) -> None:
        """Use a client's ``watch`` instead.

        :meta private:
        """
        super().__init__(reactor, target)
        self._events: deque[Event] = deque()
        self._fetched = target.revision
        """The events up to this revision have been delivered, or are in ``_events``."""
        self._is_closed = False
        # After a ``break``, nobody may ever close the watch.
        weakref.finalize(self, reactor.post, target.close).atexit = False

    @property
    def revision(self) -> int:
        """All events up to this revision have been delivered. A later watch can start at the next one."""
        fetched = self._fetched  # first, because the reactor's thread adds the events before it raises this
        try:
            return self._events[0].kv.mod_revision - 1
        except IndexError:
            return fetched

    def _must_fetch(self) -> bool:
        self._reactor.check_process()
        return not self._events and not self._is_closed

    def _take(self, limit: int | None = None) -> tuple[Event, ...]:
        if self._is_closed:
            return ()
        return tuple(self._events.popleft() for _ in range(len(self._events))[:limit])

    # These run in the reactor's thread.

    async def _start(self) -> None:
        await self._target.start()
        self._fetched = self._target.revision

    async def _fetch(self, timeout: float | None = None) -> None:
        try:
            if not self._events:  # an interrupted read may have added some since the caller looked
                self._events.extend(await self._target.read(timeout=timeout))
        finally:
            self._fetched = self._target.revision

    def _close(self) -> None:
        self._is_closed = True
        self._target.close()


class BaseLease(Proxy[Lease]):
    """The attributes of a lease."""

    id = Attribute[int]()
    ttl = Attribute[int]()
    remaining = Attribute[float]()
    alive = Attribute[bool]()


class BaseLock(Proxy[Lock]):
    """The attributes of a lock."""

    name = Attribute[bytes]()
    key = Attribute[bytes]()
    held = Attribute[bool]()
    token = Attribute[int]()
    guard = Attribute[Compare]()


class BaseElection(Proxy[Election]):
    """The attributes of an election."""

    name = Attribute[bytes]()
    is_leader = Attribute[bool]()
