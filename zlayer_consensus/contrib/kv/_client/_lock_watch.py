"""One watch for all of a client's contenders for a lock."""

from __future__ import annotations

from collections import deque
from typing import Final

import attrs
from twisted.internet.defer import Deferred
from twisted.python.failure import Failure

from ....client import EndSignal
from ....errors import DomainError
from .._model import KeyValue, Range, Watch
from ._backend import Backend
from ._watch import WatchStream

_REMEMBERED: Final = 1000
"""How many deletions are kept for contenders whose read is older than the latest event."""


async def is_deleted(backend: Backend, request: Watch, key: bytes, revision: int) -> bool:
    """Wait until a key is deleted after a revision. Return False at once if that is not known; read it again then.

    :param request: a watch of the deletions of all the lock's keys. Calls with equal requests share it.
    """
    watch: LockWatch = backend.lock_watches.get((backend, request)) or LockWatch(backend, request, revision)
    return await watch.is_deleted(key, revision)


class LockWatch:
    """Follows the deletions of a lock's keys, for as long as a contender waits for one.

    While the client has too many such watches, this one reads the keys at intervals instead.
    """

    def __init__(self, backend: Backend, request: Watch, revision: int) -> None:
        self._backend = backend
        self._request = request
        self._since = revision
        """All deletions after this revision are in ``_recent``, or have yet to be reported."""
        self._recent: deque[KeyValue] = deque()
        self._waiting: dict[bytes, dict[Deferred[bool], int]] = {}
        """For each key, who waits for its deletion, and after which revision."""
        self._ended = EndSignal()

    async def is_deleted(self, key: bytes, revision: int) -> bool:
        """See :func:`is_deleted`."""
        if any(each.key == key and each.mod_revision > revision for each in self._recent):
            return True
        if revision < self._since:
            return False
        deleted = Deferred[bool]()
        is_first = not self._waiting
        self._waiting.setdefault(key, {})[deleted] = revision
        if is_first:
            self._backend.lock_watches[self._backend, self._request] = self
            _ = Deferred.fromCoroutine(self._ended.interrupt(self._run())).addErrback(self._failed)
        try:
            return await deleted
        finally:
            del self._waiting[key][deleted]
            if not self._waiting[key]:
                del self._waiting[key]
            if not self._waiting:
                self._end()

    async def _run(self) -> None:
        backend = self._backend
        request = self._request
        keys = Range(request.key, request.range_end, keys_only=True)
        while not self._ended.has_happened:
            if len(backend.lock_streams) < backend.max_lock_watches:
                await self._follow()
            else:
                await backend.pause(request.progress_seconds)
            self._ended.check()
            result = await backend.persist(f"reading the keys below {request.key!r}", lambda: backend.read(keys))
            self._since = result.revision
            self._recent.clear()
            created = {each.key: each.create_revision for each in result.kvs}
            for key in list(self._waiting):
                self._report(key, created.get(key, result.revision))

    async def _follow(self) -> None:
        """Report the events of a watch, until they are compacted or no longer needed."""
        stream = WatchStream(self._backend, attrs.evolve(self._request, start_revision=self._since + 1), for_lock=True)
        unsubscribe = self._ended.subscribe(stream.close)
        try:
            while events := await stream.read():
                self._recent += (each.kv for each in events)
                while len(self._recent) > _REMEMBERED:
                    self._since = self._recent.popleft().mod_revision
                for each in events:
                    self._report(each.kv.key, each.kv.mod_revision)
        except DomainError as error:
            if error.reason != "compacted":
                raise
        finally:
            unsubscribe()
            stream.close()

    def _report(self, key: bytes, revision: int) -> None:
        """Wake those who last saw a key before a revision at which it was missing or new."""
        for deleted, seen in list(self._waiting.get(key, {}).items()):
            if seen < revision and not deleted.called:
                deleted.callback(True)

    def _failed(self, failure: Failure) -> None:
        self._end()
        for deleted in [each for waiting in self._waiting.values() for each in waiting]:
            if not deleted.called:
                deleted.errback(failure)

    def _end(self) -> None:
        if not self._ended.has_happened:
            del self._backend.lock_watches[self._backend, self._request]
            self._ended.happen()
