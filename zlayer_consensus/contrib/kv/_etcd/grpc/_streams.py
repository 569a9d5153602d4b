"""The calls that stream in both directions: ``Watch`` and ``LeaseKeepAlive``."""

from __future__ import annotations

from collections.abc import Awaitable
from functools import partial
from itertools import count
from typing import Any, Final

from msgspec import Struct
from twisted.internet.defer import DeferredSemaphore
from twisted.python.failure import Failure

from ....._access.admission import Admission
from .....errors import DomainError, Overloaded, RequestRefused
from ..._model import Changes, KeepAlive
from ..._service import KeyValueService
from ..requests import EmptyRequest, LeaseKeepAliveRequest, WatchCreateRequest
from ..responses import EMPTY_RANGE, LeaseResponse, Responder, WatchResponse, of_lease
from ..streams import TaskGroup, WatchGroup
from ._call import Call
from ._protobuf import decode, encode

_PROGRESS_NOTIFY_SECONDS: Final = 5.0
"""Much less than etcd's ten minutes, because the history moves on by itself. A client that resumes an idle watch at an
old revision would find it compacted."""
_MAX_RENEWALS: Final = 128
"""How many keepalives of one call may be in progress. Go's client sends those of all its leases in one call."""
_REFUSALS: Final = {
    "invalid_range": EMPTY_RANGE,
    "forbidden": "etcdserver: permission denied",
    "overloaded": "etcdserver: too many requests",
}


class WatchCancelRequest(Struct):
    """End one watch of a call."""

    watch_id: int = 0


class WatchRequest(Struct):
    """One of the three requests of ``Watch``."""

    create_request: WatchCreateRequest | None = None
    cancel_request: WatchCancelRequest | None = None
    progress_request: EmptyRequest | None = None


class KeepAliveStream:
    """Serves one call of ``LeaseKeepAlive``."""

    def __init__(self, call: Call, admission: Admission, store: KeyValueService, responder: Responder) -> None:
        self._call = call
        self._store = store
        self._responder = responder
        self._group = TaskGroup(call.admitted, admission)
        self._renewals = DeferredSemaphore(_MAX_RENEWALS)
        self._responses: list[bytes] = []
        """They wait as bytes, because a task for each would take a hundred times the memory."""

    async def serve(self) -> None:
        """Renew leases, until the client has closed its half and has all responses."""
        await self._group.run(self._receive())

    async def _receive(self) -> None:
        while (message := await self._call.receive()) is not None:
            await self._renewals.acquire()
            _ = self._group.start(self._renew(decode(LeaseKeepAliveRequest, message).translate()))

    async def _renew(self, command: KeepAlive) -> None:
        result: Any = (await self._store.execute(self._call.client, command)).result
        self._responses.append(encode(LeaseResponse, of_lease(self._responder.header(result.revision), result)))
        if len(self._responses) > 1:  # an earlier task is sending
            return
        while self._responses:
            await self._call.send(self._responses[0])
            del self._responses[0]
            self._renewals.release()


class WatchStream:
    """Serves one call of ``Watch``. Its requests are handled one after the other."""

    def __init__(self, call: Call, admission: Admission, store: KeyValueService, responder: Responder) -> None:
        self._call = call
        self._responder = responder
        self._group = WatchGroup(call.admitted, admission, store, responder, partial(_send, call))
        self._watchers = self._group.watchers
        self._ids = count()
        call.on_send_away = self._report_idle_watches

    async def serve(self) -> None:
        """Serve watches. They go on after the client has closed its half."""
        await self._group.run(self._receive())

    async def _receive(self) -> None:
        while (message := await self._call.receive()) is not None:
            request = decode(WatchRequest, message)
            if request.create_request is not None:
                await self._create(request.create_request)
            elif request.cancel_request is not None:
                await self._group.cancel(request.cancel_request.watch_id)
            elif request.progress_request is not None:
                await self._report_progress()

    async def _create(self, request: WatchCreateRequest) -> None:
        if request.watch_id and request.watch_id in self._watchers:
            return await self._refuse("mvcc: duplicate watch ID provided on the WatchStream")
        watch_id = request.watch_id or next(number for number in self._ids if number not in self._watchers)
        try:
            watcher = await self._group.open(watch_id, request.translate(_PROGRESS_NOTIFY_SECONDS))
        except (DomainError, RequestRefused, Overloaded) as error:
            if not request.watch_id:
                self._ids = count(watch_id)  # as in etcd, a refused watch uses up no id
            self._call.admitted.log_forbidden(Failure(error))
            reason = error.code if isinstance(error, Overloaded) else error.reason
            return await self._refuse(_REFUSALS.get(reason, str(error)))
        async with self._group.sending():
            await self._group.send(self._responder.watch_created(watch_id, watcher))
            _ = self._group.start(self._group.follow(watch_id))

    async def _refuse(self, reason: str) -> None:
        async with self._group.sending():
            await self._group.send(await self._responder.watch_refused(reason))

    async def _report_progress(self) -> None:
        """Tell the client up to which revision it has the events of all its watches.

        As in etcd, there is no response while one of them is catching up. The client would resume it after that
        revision, and lose events.
        """
        async with self._group.sending():
            revisions = {watcher.progress for watcher in self._watchers.values()}
            if len(revisions) == 1:
                revision = revisions.pop()
                if revision is not None:
                    await self._group.send(self._responder.watch_changes(-1, Changes(revision)))

    async def _report_idle_watches(self) -> None:
        """Report progress to the watches that have missed nothing, but would be resumed at a compacted revision.

        The others get none, because a client that has not asked for progress may not expect it.
        """
        compacted = await self._responder.compacted_revision()
        async with self._group.sending():
            for watch_id, watcher in list(self._watchers.items()):
                if self._group.reported[watch_id] < compacted:
                    revision = watcher.progress
                    if revision is not None:
                        await self._group.send(self._responder.watch_changes(watch_id, Changes(revision)))


def _send(call: Call, response: WatchResponse) -> Awaitable[None]:
    return call.send(encode(WatchResponse, response))
