"""Watches that resume by themselves."""

from __future__ import annotations

from collections import deque
from collections.abc import AsyncIterator, Callable
from typing import Self

import attrs
from twisted.internet.defer import CancelledError, Deferred
from twisted.python.failure import Failure

from ...._calls.timeouts import check_timeout
from ...._util.deferreds import for_caller
from ....client import EndSignal
from ....errors import DeadlineExceeded, DomainError, RequestRefused
from .._model import Event, Range, Watch
from ._backend import Backend, OpenWatch
from ._iterators import raises_if_resumed


class WatchStream:
    """The changes of a key or a prefix, from :meth:`KeyValueClient.watch`. Iterate over it with ``async for``.

    Each :class:`~zlayer_consensus.contrib.kv.Event` is delivered once, in the order of the log. If the node fails, is
    silent, or is cut off from its cluster, the watch continues at another one, and it keeps trying while there is none.
    Events are fetched only as they are consumed.

    If events were compacted before they could be fetched, the watch fails with
    :exc:`~zlayer_consensus.errors.DomainError` and the reason ``compacted``. Read the keys again then, and watch
    from the revision after that read.

    ``async with`` starts the watch, and closes it at the end of the block.
    """

    def __init__(self, backend: Backend, request: Watch, *, for_lock: bool = False) -> None:
        """Use a client's ``watch`` instead.

        :meta private:
        """
        self._backend = backend
        self._started = backend.lock_streams if for_lock else backend.streams
        self._limit = backend.max_lock_watches if for_lock else backend.max_watches
        self._request = request
        self._next = request.start_revision
        """The first revision that has not been fetched; 0 until the watch has started."""
        self._events: deque[Event] = deque()
        self._open: OpenWatch | None = None
        self._fetching: Deferred[None] | None = None
        self._waiting: Deferred[None] | None = None
        self._failure: Failure | None = None
        self._closed = EndSignal()
        self._unsubscribe: Callable[[], object] | None = None
        self._is_entered = False

    @property
    def revision(self) -> int:
        """All events up to this revision have been delivered. A later watch can start at the next one."""
        return (self._events[0].kv.mod_revision if self._events else max(self._next, 1)) - 1

    @for_caller
    def start(self) -> Deferred[Self]:
        """Start the watch. Without a start revision, it reports exactly the changes after some moment of this call.

        For that it reads the present revision, and fails like any other call if the cluster does not respond. The first
        read starts a watch, too.

        :raises RequestRefused: with the reason ``too_many_watches``, if the client has ``max_watches`` already.
        """

        async def run() -> Self:
            self._backend.check_thread()
            self._closed.check()
            # A node that lags behind would take an earlier revision for the present.
            first = self._next or (await self._backend.read(Range(self._request.key, count_only=True))).revision + 1
            self._next = self._next or first
            self._fetch()
            return self

        return Deferred.fromCoroutine(self._closed.interrupt(run()))

    @for_caller
    def read(self, *, timeout: float | None = None) -> Deferred[tuple[Event, ...]]:
        """Wait for the next events: all those of one or more revisions. After :meth:`close`, there are none.

        Cancelling the Deferred loses no event, and the watch can be read again.

        :param timeout: seconds; by default there is no limit. With 0, only events that have arrived are returned.
        :raises DeadlineExceeded: if there was no event in time. The watch can be read again.
        :raises RuntimeError: if another read is in progress.
        """

        def take(_result: None) -> tuple[Event, ...]:
            events = tuple(self._events)
            self._events.clear()
            return events

        def timed_out(result: Failure | None, seconds: float) -> Failure | None:
            if isinstance(result, Failure) and result.check(CancelledError):
                raise DeadlineExceeded("the wait for an event", seconds)
            return result

        async def wait() -> None:
            check_timeout(timeout, is_wait=True)
            await self._wait()

        waiting = Deferred.fromCoroutine(wait())
        if timeout is not None and not waiting.called:
            _ = waiting.addTimeout(timeout, self._backend.clock, timed_out)
        return waiting.addCallback(take)

    def close(self) -> None:
        """End the watch, and with it an iteration that is in progress. Idempotent."""
        self._backend.check_thread()
        self._drop_events()
        self._closed.happen()
        self._disconnect()
        self._wake()

    async def __aenter__(self) -> Self:
        self._is_entered = True
        try:
            return await self.start()
        except BaseException:
            self.close()
            raise

    async def __aexit__(self, *_error: object) -> None:
        self.close()

    @raises_if_resumed
    async def __aiter__(self) -> AsyncIterator[Event]:
        try:
            while not self._closed.has_happened or self._closed.error:
                if self._events:
                    yield self._events.popleft()
                else:
                    await self._wait()
        finally:
            # After a break, nobody may ever close the watch. If it is read again, it resumes.
            if not self._is_entered and self._waiting is None:
                self._disconnect()

    async def _wait(self) -> None:
        """Wait until there are events, or the watch is closed."""
        self._backend.check_thread()
        if self._waiting is not None:
            raise RuntimeError("the watch is being read already")
        while not self._events:
            if self._closed.has_happened and self._closed.error is None:
                return
            self._closed.check()
            if self._failure is not None:
                self._failure.raiseException()
            self._waiting = waiting = Deferred[None]()
            try:
                if self._next:
                    self._fetch()
                    await waiting
                else:
                    await self.start()
            except CancelledError:
                if not self._closed.has_happened:
                    raise
            finally:
                self._waiting = None

    def _wake(self) -> None:
        if self._waiting is not None and not self._waiting.called:
            self._waiting.callback(None)

    def _fetch(self) -> None:
        """Fetch the next events in the background, so that a reader which gives up does not disturb the connection."""

        def ended(result: Failure | None) -> None:
            if self._fetching is fetching:
                self._fetching = None
                if result is not None:
                    self._failure = result
                    self._disconnect()
                self._wake()

        if self._unsubscribe is None:
            if len(self._started) >= self._limit:
                message = f"the client has {self._limit} watches; watch a prefix instead, or raise max_watches"
                raise RequestRefused("too_many_watches", message)
            self._started.add(self)
            self._unsubscribe = self._backend.closed.subscribe(self._client_closed)
        if self._fetching is None and not self._events and self._failure is None and not self._closed.has_happened:
            what = f"the watch of {self._request.key!r}"
            self._fetching = fetching = Deferred.fromCoroutine(self._fetch_events(what))
            _ = fetching.addBoth(ended)

    async def _fetch_events(self, what: str) -> None:
        while not self._events:
            await self._backend.persist(what, self._receive)

    async def _receive(self) -> None:
        """Receive one report of progress, or whole revisions. A part of a revision is dropped with its connection."""
        if self._open is None:
            self._open = await self._backend.open_watch(attrs.evolve(self._request, start_revision=self._next))
        watch = self._open
        events = list[Event]()
        try:
            while True:
                changes = await watch.read()
                events += changes.events
                if not changes.fragment:
                    break
        except BaseException:
            self._open = None
            watch.close()
            raise
        self._events += events
        self._next = max(self._next, changes.revision + 1)  # the node may be behind the one before it

    def _drop_events(self) -> None:
        """Drop the events that were fetched but not delivered, without moving :attr:`revision` past them."""
        if self._events:
            self._next = self._events[0].kv.mod_revision
            self._events.clear()

    def _client_closed(self) -> None:
        self._drop_events()
        self._closed.happen(self._backend.closed.error)
        self._disconnect()
        self._wake()

    def _disconnect(self) -> None:
        fetching = self._fetching
        self._fetching = None
        if fetching is not None:
            fetching.cancel()
        watch = self._open
        self._open = None
        if watch is not None:
            watch.close()
        self._started.discard(self)
        unsubscribe = self._unsubscribe
        self._unsubscribe = None
        if unsubscribe is not None:
            unsubscribe()


async def has_event(backend: Backend, request: Watch) -> bool:
    """Wait for the first event of a watch. Return False if it is compacted, so that there may have been one."""
    stream = WatchStream(backend, request)
    try:
        return bool(await stream.read())
    except DomainError as error:
        if error.reason != "compacted":
            raise
        return False
    finally:
        stream.close()
