"""Responses that several tasks write, such as the watches of one request. JSON and gRPC differ only in the messages."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine
from contextlib import asynccontextmanager
from functools import partial
from operator import call
from traceback import clear_frames
from typing import Any

from twisted.internet.defer import CancelledError, Deferred, DeferredLock
from twisted.python.failure import Failure

from ...._access.admission import Admission, RequestKind, in_turns
from ...._http import HttpRequest
from ....errors import DomainError, Overloaded
from .._model import Changes, Watch
from .._service import KeyValueService
from .._watches import Watcher
from .responses import Responder, WatchResponse


class TaskGroup:
    """The tasks of one request. It ends when all of them have ended, or when one fails."""

    def __init__(self, request: HttpRequest, admission: Admission) -> None:
        self._request = request
        self._admission = admission
        self._tasks: dict[Deferred[None], None] = {}
        self._ended: Deferred[None] = Deferred()

    async def run(self, first: Coroutine[Any, Any, None]) -> None:
        """Run a task, and those that it starts. The remaining ones are cancelled in turns: there may be thousands."""
        task = self.start(first)
        try:
            await self._ended
        finally:
            task.cancel()  # at once, so that it starts no more
            await in_turns(self._admission.budget, self._cleanups(), call, self._request.client)

    def _cleanups(self) -> list[Callable[[], object]]:
        return [task.cancel for task in self._tasks]

    def start(self, coroutine: Coroutine[Any, Any, None]) -> Deferred[None]:
        """Start a task."""
        task = Deferred.fromCoroutine(coroutine)
        self._tasks[task] = None
        return task.addBoth(self._task_ended, task)

    def _task_ended(self, failure: Failure | None, task: Deferred[None]) -> None:
        del self._tasks[task]
        if failure is not None and failure.value is not None and failure.check(CancelledError):
            clear_frames(failure.value.__traceback__)  # they are in a cycle, and may have large messages
        if self._ended.called:
            return
        if failure is not None and not failure.check(CancelledError):
            self._ended.errback(failure)
        elif not self._tasks:
            self._ended.callback(None)


class WatchGroup(TaskGroup):
    """The watches of one request. The first has the request's slot, and each further one takes its own.

    :param send: sends a message, and fires when the client accepts more.
    """

    def __init__(
        self,
        request: HttpRequest,
        admission: Admission,
        store: KeyValueService,
        responder: Responder,
        send: Callable[[WatchResponse], Awaitable[None]],
    ) -> None:
        super().__init__(request, admission)
        self.watchers: dict[int, Watcher] = {}
        """The open watches, by their ids."""
        self.reported: dict[int, int] = {}
        """For each of them, the last revision that its client has heard of. It resumes there after a reconnection."""
        self._store = store
        self._responder = responder
        self._send = send
        self._lock = DeferredLock()
        """Is held by the task that sends, so that no watch takes events while the client does not read."""

    async def open(self, watch_id: int, watch: Watch, timeout: float | None = None) -> Watcher:
        """Open a watch; see :meth:`KeyValueService.watch`.

        :raises Overloaded: if there is no slot for it.
        """
        watcher = await self._store.watch(self._request.principal, watch, timeout=timeout)
        if self.watchers:
            try:
                self._admission.enter(RequestKind.WATCH, self._request.client)
            except Overloaded:
                watcher.close()
                raise
        self.watchers[watch_id] = watcher
        self.reported[watch_id] = watch.start_revision or watcher.revision
        return watcher

    async def follow(self, watch_id: int) -> None:
        """Send the messages of a watch, until it is compacted."""

        def send(changes: Changes) -> Awaitable[None]:
            self.reported[watch_id] = changes.events[-1].kv.mod_revision if changes.events else changes.revision
            return self.send(self._responder.watch_changes(watch_id, changes))

        try:
            await self.watchers[watch_id].forward(send, self._lock)
        except DomainError as error:
            if error.reason != "compacted":
                raise
            await self.cancel(watch_id, error.details["oldest"])

    async def cancel(self, watch_id: int, compact_revision: int = 0) -> None:
        """End a watch with its last message, if it is open."""
        watcher = self.watchers.get(watch_id)
        async with self.sending():
            if watcher is not None and self.watchers.get(watch_id) is watcher:
                self._close(watch_id)
                await self.send(self._responder.watch_canceled(watch_id, compact_revision))

    def send(self, response: WatchResponse) -> Awaitable[None]:
        """Send a message, unless the tasks are being cancelled. That may have cut off the message before it."""
        if self._ended.called:
            raise CancelledError
        return self._send(response)

    @asynccontextmanager
    async def sending(self) -> AsyncIterator[None]:
        """Keep the watches from sending, from a later turn on.

        The lock is handed over within the call stack of its last holder. That task could not be cancelled from there,
        and a long queue of tasks would overflow the stack.
        """
        async with self._lock:
            await self._admission.budget.wait(self._request.principal.name)
            yield

    def _cleanups(self) -> list[Callable[[], object]]:
        return [*super()._cleanups(), *(partial(self._close, watch_id) for watch_id in self.watchers)]

    def _close(self, watch_id: int) -> None:
        if (watcher := self.watchers.pop(watch_id, None)) is not None:
            watcher.close()
            del self.reported[watch_id]
            if self.watchers:
                self._admission.leave(RequestKind.WATCH, self._request.client)
