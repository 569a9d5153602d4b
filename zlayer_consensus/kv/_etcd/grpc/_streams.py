"""The calls that stream in both directions: ``Watch`` and ``LeaseKeepAlive``."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Coroutine
from contextlib import asynccontextmanager
from itertools import count
from traceback import clear_frames
from typing import Any, Final

from msgspec import Struct
from twisted.internet.defer import CancelledError, Deferred, DeferredLock, DeferredSemaphore
from twisted.python.failure import Failure

from ...._util.admission import TimeBudget
from ....errors import DomainError, RequestRefused
from ..._model import Changes, KeepAlive
from ..._service import KeyValueService
from ..._watches import Watcher
from ..requests import EmptyRequest, LeaseKeepAliveRequest, WatchCreateRequest
from ..responses import EMPTY_RANGE, LeaseResponse, Responder, WatchResponse, of_lease
from ._call import Call
from ._protobuf import decode, encode

_PROGRESS_NOTIFY_SECONDS: Final = 5.0
"""Much less than etcd's ten minutes, because the history moves on by itself. A client that resumes an idle watch at an
old revision would find it compacted."""
_MAX_RENEWALS: Final = 128
"""How many keepalives of one call may be in progress. Go's client sends those of all its leases in one call."""
_REFUSALS: Final = {"invalid_range": EMPTY_RANGE, "forbidden": "etcdserver: permission denied"}


class WatchCancelRequest(Struct):
    """End one watch of a call."""

    watch_id: int = 0


class WatchRequest(Struct):
    """One of the three requests of ``Watch``."""

    create_request: WatchCreateRequest | None = None
    cancel_request: WatchCancelRequest | None = None
    progress_request: EmptyRequest | None = None


class _Stream:
    """A call that is served by several tasks. It ends when all of them have ended, or when one fails."""

    def __init__(self, call: Call, store: KeyValueService, responder: Responder, budget: TimeBudget) -> None:
        self._call = call
        self._store = store
        self._responder = responder
        self._budget = budget
        self._lock = DeferredLock()
        """Is held by the task that sends."""
        self._tasks: set[Deferred[None]] = set()
        self._ended: Deferred[None] = Deferred()

    async def _run(self, first: Coroutine[Any, Any, None]) -> None:
        try:
            self._start(first)
            await self._ended
        finally:
            for task in list(self._tasks):
                task.cancel()

    def _start(self, coroutine: Coroutine[Any, Any, None]) -> None:
        task = Deferred.fromCoroutine(coroutine)
        self._tasks.add(task)
        _ = task.addBoth(self._task_ended, task)

    def _task_ended(self, failure: Failure | None, task: Deferred[None]) -> None:
        self._tasks.remove(task)
        if failure is not None and failure.value is not None and failure.check(CancelledError):
            clear_frames(failure.value.__traceback__)  # they are in a cycle, and may have large messages
        if self._ended.called:
            return
        if failure is not None and not failure.check(CancelledError):
            self._ended.errback(failure)
        elif not self._tasks:
            self._ended.callback(None)

    @asynccontextmanager
    async def _sending(self) -> AsyncIterator[None]:
        """Hold the lock, from a later turn on.

        The lock is handed over within the call stack of its last holder. That task could not be cancelled from there,
        and a long queue of tasks would overflow the stack.
        """
        async with self._lock:
            await self._budget.wait(self._call.client.name)
            yield


class KeepAliveStream(_Stream):
    """Serves one call of ``LeaseKeepAlive``."""

    async def serve(self) -> None:
        """Renew leases, until the client has closed its half and has all responses."""
        await self._run(self._receive())

    async def _receive(self) -> None:
        renewals = DeferredSemaphore(_MAX_RENEWALS)
        while (message := await self._call.receive()) is not None:
            await renewals.acquire()
            self._start(self._renew(decode(LeaseKeepAliveRequest, message).translate(), renewals))

    async def _renew(self, command: KeepAlive, renewals: DeferredSemaphore) -> None:
        result: Any = (await self._store.execute(self._call.client, command)).result
        async with self._sending():
            await self._call.send(encode(LeaseResponse, of_lease(self._responder.header(result.revision), result)))
        renewals.release()


class WatchStream(_Stream):
    """Serves one call of ``Watch``. Its requests are handled one after the other."""

    def __init__(self, call: Call, store: KeyValueService, responder: Responder, budget: TimeBudget) -> None:
        super().__init__(call, store, responder, budget)
        self._watchers: dict[int, Watcher] = {}
        self._reported: dict[int, int] = {}
        """For each watch, the last revision that its client has heard of. It resumes there after a reconnection."""
        self._ids = count()
        call.on_send_away = self._report_idle_watches

    async def serve(self) -> None:
        """Serve watches. They go on after the client has closed its half."""
        try:
            await self._run(self._receive())
        finally:
            for watcher in list(self._watchers.values()):
                watcher.close()

    async def _receive(self) -> None:
        while (message := await self._call.receive()) is not None:
            request = decode(WatchRequest, message)
            if request.create_request is not None:
                await self._create(request.create_request)
            elif request.cancel_request is not None:
                await self._cancel(request.cancel_request.watch_id)
            elif request.progress_request is not None:
                await self._report_progress()

    def _send(self, response: WatchResponse) -> Awaitable[None]:
        return self._call.send(encode(WatchResponse, response))

    async def _create(self, request: WatchCreateRequest) -> None:
        if request.watch_id and request.watch_id in self._watchers:
            return await self._refuse("mvcc: duplicate watch ID provided on the WatchStream")
        try:
            watcher = await self._store.watch(self._call.client, request.translate(_PROGRESS_NOTIFY_SECONDS))
        except (DomainError, RequestRefused) as error:
            self._call.admitted.log_forbidden(Failure(error))
            return await self._refuse(_REFUSALS.get(error.reason, str(error)))
        if self._watchers and not self._call.add_watch():
            watcher.close()
            return await self._refuse("etcdserver: too many requests")
        watch_id = request.watch_id or next(number for number in self._ids if number not in self._watchers)
        self._watchers[watch_id] = watcher
        self._reported[watch_id] = request.start_revision or watcher.revision
        async with self._sending():
            await self._send(self._responder.watch_created(watch_id, watcher))
            self._start(self._follow(watch_id, watcher))

    async def _refuse(self, reason: str) -> None:
        async with self._sending():
            await self._send(await self._responder.watch_refused(reason))

    async def _follow(self, watch_id: int, watcher: Watcher) -> None:
        def send(changes: Changes) -> Awaitable[None]:
            self._reported[watch_id] = changes.events[-1].kv.mod_revision if changes.events else changes.revision
            return self._send(self._responder.watch_changes(watch_id, changes))

        try:
            await watcher.forward(send, self._lock)
        except DomainError as error:
            if error.reason != "compacted":
                raise
            await self._cancel(watch_id, error.details["oldest"])

    async def _cancel(self, watch_id: int, compact_revision: int = 0) -> None:
        watcher = self._watchers.get(watch_id)
        async with self._sending():
            if watcher is not None and self._watchers.get(watch_id) is watcher:
                self._watchers.pop(watch_id).close()
                del self._reported[watch_id]
                self._call.remove_watch()
                await self._send(self._responder.watch_canceled(watch_id, compact_revision))

    async def _report_progress(self) -> None:
        """Tell the client up to which revision it has the events of all its watches.

        As in etcd, there is no response while one of them is catching up. The client would resume it after that
        revision, and lose events.
        """
        async with self._sending():
            revisions = {watcher.progress for watcher in self._watchers.values()}
            if len(revisions) == 1 and (revision := revisions.pop()) is not None:
                await self._send(self._responder.watch_changes(-1, Changes(revision)))

    async def _report_idle_watches(self) -> None:
        """Report progress to the watches that have missed nothing, but would be resumed at a compacted revision.

        The others get none, because a client that has not asked for progress may not expect it.
        """
        compacted = await self._responder.compacted_revision()
        async with self._sending():
            for watch_id, watcher in list(self._watchers.items()):
                if self._reported[watch_id] < compacted and (revision := watcher.progress) is not None:
                    await self._send(self._responder.watch_changes(watch_id, Changes(revision)))
