"""Locks and elections, in the key layout of etcd.

Each contender creates the key ``NAME/`` plus the id of its lease in hexadecimal. The key with the lowest create
revision holds the lock. Each acquisition has a lease of its own, and revoking that is the only cleanup: it also
deletes, or prevents, a key whose put is still on its way.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from functools import partial
from typing import Final, Self, TypeVar

import attrs
from twisted.internet.defer import Deferred, fail, succeed
from twisted.python.failure import Failure

from ...._calls.timeouts import check_timeout
from ...._util.deferreds import for_caller
from ....client import EndSignal
from ....errors import ConsensusError, DeadlineExceeded, DomainError
from .._errors import LeaseLost, LockLost
from .._model import (
    Compare,
    Comparison,
    KeyValue,
    Put,
    Range,
    RangeResult,
    Target,
    Txn,
    TxnResult,
    Watch,
    prefix_end,
    to_bytes,
)
from ._backend import Backend
from ._iterators import raises_if_resumed
from ._lease import Lease
from ._lock_watch import is_deleted
from ._watch import has_event

_T = TypeVar("_T")
_MONITOR_DELAY: Final = 0.1
"""Seconds after which a contender starts to watch its own key. A lock that is held briefly saves that connection."""
_DELETED: Final = "its key was deleted, or its lease has ended"


class _Queue:
    """The keys of one lock's contenders."""

    def __init__(self, backend: Backend, name: bytes, ttl: int) -> None:
        if not isinstance(name, bytes):
            raise TypeError("the name must be bytes or str")
        if not name:
            raise ValueError("the name must not be empty")
        self.prefix = name + b"/"
        self.text = name.decode(errors="backslashreplace")
        self.range = Range(self.prefix, prefix_end(self.prefix), sort=Target.CREATE_REVISION)
        self._backend = backend
        self._watch = Watch(self.prefix, self.range.range_end, progress_seconds=min(ttl / 5, 5.0), require_leader=True)

    def contenders(self, result: RangeResult) -> list[KeyValue]:
        """Return the keys that belong to this lock, and not to one such as ``NAME/other``."""
        return [each for each in result.kvs if b"/" not in each.key[len(self.prefix) :]]

    def is_enough(self, request: Range, result: RangeResult) -> bool:
        """Return whether the keys of other locks have taken no contender's place in a limited read."""
        return not result.more or len(self.contenders(result)) == request.limit

    async def read(self, request: Range, timeout: float | None = None) -> RangeResult:
        """Read at least as many contenders as the request's limit, if there are so many."""
        result = await self._backend.read(request, timeout=timeout)
        if self.is_enough(request, result):
            return result
        return await self._backend.read(attrs.evolve(request, limit=0), timeout=timeout)

    async def read_persistently(self, request: Range) -> RangeResult:
        """Like :meth:`read`, but wait for a cluster that is not available."""
        return await self._backend.persist(f"reading the lock {self.text}", partial(self.read, request))

    async def is_deleted(self, key: bytes, revision: int) -> bool:
        """Wait until a contender's key is deleted after a revision. Return False if that is no longer known."""
        return await is_deleted(self._backend, attrs.evolve(self._watch, puts=False), key, revision)

    async def changes(self, key: bytes, range_end: bytes, revision: int) -> None:
        """Wait until a key or a range may have changed after a revision."""
        request = attrs.evolve(self._watch, key=key, range_end=range_end, start_revision=revision + 1)
        await has_event(self._backend, request)


class Lock:
    """One acquisition of a lock, from :meth:`KeyValueClient.lock`. Contenders get the lock in the order of arrival.

    The lock is *lost* when its :class:`Lease` is, or when somebody deletes its key. It is not reentrant: two objects
    for one name exclude each other, also in one client. An object is used for one acquisition only.

    ``async with`` acquires the lock, and releases it at the end of the block. The block is **not interrupted** if the
    lock is lost, but it then ends with :exc:`~.LockLost`. :meth:`run` cancels its work instead.
    """

    def __init__(self, backend: Backend, name: bytes, value: bytes, ttl: int, timeout: float | None) -> None:
        """Use a client's ``lock`` instead.

        :meta private:
        """
        check_timeout(timeout, is_wait=True)
        self.name = name
        """The name of the lock."""
        self.lease = Lease(backend, ttl, lambda: not self._is_acquired)
        """The lease of this acquisition. Keys that are attached to it are deleted when the lock is released."""
        self.key = b""
        """The key of this contender; empty until its lease is granted."""
        self._queue = _Queue(backend, name, ttl)
        self._backend = backend
        self._value = value
        self._timeout = timeout
        self._created = 0
        self._ended = EndSignal()
        self._lost: ConsensusError | None = None
        """A loss that only the release has revealed."""
        self._is_used = self._is_acquired = False

    @property
    def held(self) -> bool:
        """Whether the lock is acquired, and neither lost nor released. This reads the clock, and needs no timer."""
        return self._is_acquired and not self._ended.has_happened and self.lease.alive

    @property
    def token(self) -> int:
        """The fencing token, which is greater than that of every earlier holder: the create revision of :attr:`key`.

        :raises RuntimeError: if the lock was never acquired.
        """
        if not self._is_acquired:
            raise RuntimeError(f"the lock {self._queue.text} has not been acquired")
        return self._created

    @property
    def guard(self) -> Compare:
        """A comparison for transactions, which holds only until the cluster has ended this acquisition.

        It does not depend on any clock.

        :raises RuntimeError: if the lock was never acquired.
        """
        return Compare(self.key, Target.CREATE_REVISION, Comparison.EQUAL, self.token)

    @for_caller
    def acquire(self) -> Deferred[Self]:
        """Wait for the lock. If this fails or is cancelled, the contender leaves the queue.

        :raises DeadlineExceeded: after the lock's ``timeout``.
        :raises LockLost: if the contender has lost its lease or its key while it waited.
        :raises DomainError: with the reason ``not_a_lock``, if a key without a lease is ahead in the queue.
        :raises RuntimeError: if this was called before.
        """
        self._backend.check_thread()
        if self._is_used:
            return fail(RuntimeError("this Lock was used already; get another one from the client"))
        self._is_used = True
        return Deferred.fromCoroutine(self._acquire())

    @for_caller
    def release(self) -> Deferred[None]:
        """Release the lock, or cancel :meth:`acquire`. From this call on, it is not held.

        This never fails, and may be called again; see :meth:`Lease.revoke`.
        """
        was_held = self.held
        clock = self._backend.clock
        trusted_until = clock.seconds() + self.lease.remaining

        def revoked(deleted: int | None) -> None:
            if was_held and deleted == 0 and clock.seconds() < trusted_until:
                self._lost = LockLost(self._queue.text, _DELETED)

        revoking = self.lease.revoke()  # first, because that notices a loss whose timer has not run yet
        self._ended.happen()
        return revoking.addCallback(revoked)

    @for_caller
    def run(self, work: Callable[[Self], Awaitable[_T]]) -> Deferred[_T]:
        """Acquire the lock unless that is done, run ``work(lock)``, and release the lock; return the work's result.

        :param work: a coroutine function for Twisted, or one that returns a Deferred. It is cancelled as soon as the
            lock is lost, or this call is cancelled. That does not stop a thread that it has started, so it has to wait
            for the thread itself; see :doc:`/contrib/coordination`.
        :raises LockLost: if the lock was lost before the work had ended.
        """

        async def call() -> _T:
            return await work(self)

        async def run() -> _T:
            if not self._is_acquired:
                await self.acquire()
            try:
                if self.held:
                    result = await self._ended.interrupt(call())
                else:
                    raise self._ended.error or LockLost(self._queue.text, "it is no longer held")
            finally:
                await self.release()
            self._raise_loss()
            return result

        return Deferred.fromCoroutine(run())

    def when_ended(self) -> Deferred[ConsensusError | None]:
        """Return a new Deferred that fires with a :exc:`~.LockLost` when the lock is lost.

        It fires with None when the lock is released.
        """
        return self._ended.wait()

    async def __aenter__(self) -> Self:
        return await self.acquire()

    async def __aexit__(self, kind: type[BaseException] | None, *_error: object) -> None:
        await self.release()
        if kind is None:
            self._raise_loss()

    def _raise_loss(self) -> None:
        if (error := self._ended.error or self._lost) is not None:
            raise error

    def _lose(self, reason: str) -> None:
        self._ended.happen(LockLost(self._queue.text, reason))
        self.lease.abandon("its lock is lost")  # if the key still exists, it must not block the others

    def _time_out(self) -> None:
        self._ended.happen(DeadlineExceeded(f"the wait for the lock {self._queue.text}", self._timeout or 0))

    async def _acquire(self) -> Self:
        timer = self._backend.clock.callLater(self._timeout, self._time_out) if self._timeout else None
        try:
            self._ended.check()
            await self._ended.interrupt(self._wait_for_turn())
            if not self.lease.alive:
                _ = self.release()
            self._ended.check()
        except BaseException as error:
            _ = self.release()
            if isinstance(error, LockLost):
                self._backend.closed.check()
            raise
        finally:
            if timer is not None and timer.active():
                timer.cancel()
        self._is_acquired = True
        return self

    async def _wait_for_turn(self) -> None:
        queue = self._queue
        await self.lease.grant()
        _ = self.lease.when_ended().addCallback(self._lease_ended)
        self._ended.check()
        self.key = b"%s%x" % (queue.prefix, self.lease.id)
        last_two = attrs.evolve(queue.range, descending=True, limit=2, keys_only=True)
        result = await self._enter(last_two)
        _ = Deferred.fromCoroutine(self._ended.interrupt(self._monitor())).addErrback(self._monitor_failed)
        last_two = attrs.evolve(last_two, max_create_revision=self._created)
        while True:
            result = result or await queue.read_persistently(last_two)
            # One read shows both that this contender's key still exists, and who is ahead of it.
            found = queue.contenders(result)
            if not found or (found[0].key, found[0].create_revision) != (self.key, self._created):
                self._lose(_DELETED)
            elif len(found) == 1:
                return
            elif not found[1].lease:
                message = f"the key {found[1].key!r} has no lease, and would block the lock {queue.text} forever"
                raise DomainError("not_a_lock", message)
            elif self._timeout == 0:
                self._time_out()
            self._ended.check()
            await queue.is_deleted(found[1].key, result.revision)
            result = None

    async def _enter(self, request: Range) -> RangeResult | None:
        """Create the key. Return the result of a read, too, if that is possible in the same round trip."""
        put = Put(self.key, self._value, self.lease.id)
        try:
            try:
                written, found = (await self._backend.execute(Txn(success=(put, request)))).results
            except DomainError as error:
                if error.reason != "too_many_keys":
                    raise
                written = await self._backend.execute(put)
                found = None
        except DomainError as error:
            if error.reason == "lease_not_found":
                raise LockLost(self._queue.text, _DELETED) from None
            raise
        self._created = written.revision
        return found if found is not None and self._queue.is_enough(request, found) else None

    async def _monitor(self) -> None:
        """Wait until this contender's key is gone."""
        await self._backend.pause(_MONITOR_DELAY)
        revision = self._created
        while not await self._queue.is_deleted(self.key, revision):
            result = await self._queue.read_persistently(Range(self.key, keys_only=True))
            if [each.create_revision for each in result.kvs] != [self._created]:
                break
            revision = result.revision
        self._lose(_DELETED)

    def _monitor_failed(self, failure: Failure) -> None:
        if not self._ended.has_happened:
            self._lose(f"its key cannot be watched: {failure.value}")

    def _lease_ended(self, error: ConsensusError | None) -> None:
        if isinstance(error, LeaseLost):
            self._lose(f"its lease is lost: {error.reason}")
        else:
            self._ended.happen()


class Election:
    """The election of a leader among programs, from :meth:`KeyValueClient.election`.

    The leader is the holder of the :class:`Lock` of the same name. The value of its key tells the others who it is.
    """

    def __init__(self, backend: Backend, name: bytes, ttl: int) -> None:
        """Use a client's ``election`` instead.

        :meta private:
        """
        self.name = name
        """The name of the election."""
        self._backend = backend
        self._ttl = ttl
        self._queue = _Queue(backend, name, ttl)
        self._first = attrs.evolve(self._queue.range, limit=1)
        self._lock: Lock | None = None

    @property
    def is_leader(self) -> bool:
        """Whether this candidate leads; see :attr:`Lock.held`."""
        return self._lock is not None and self._lock.held

    def campaign(self, value: bytes | str, *, timeout: float | None = None) -> Deferred[Lock]:
        """Wait until this candidate leads. An earlier campaign or leadership of this object ends first.

        :param value: what the others see, such as this program's address.
        :param timeout: the seconds to wait; None for no limit. With 0, it only leads if nobody else does.
        :return: the acquired lock, which has the fencing token, and tells when the leadership is lost.
        :raises DeadlineExceeded: after ``timeout``. The other errors are those of :meth:`Lock.acquire`.
        """
        earlier = self._lock
        self._lock = Lock(self._backend, self.name, to_bytes(value), self._ttl, timeout)
        lock = self._lock
        if earlier is not None:
            _ = earlier.release()
        return lock.acquire()

    @for_caller
    def proclaim(self, value: bytes | str, *, timeout: float | None = None) -> Deferred[None]:
        """Change the leader's ``value``, without another election.

        :param timeout: seconds; by default the client's ``timeout``.
        :raises LockLost: if this candidate does not lead.
        """

        async def run() -> None:
            lock = self._lock
            if lock is not None and lock.held:
                txn = Txn((lock.guard,), (Put(lock.key, value, lock.lease.id),))
                result: TxnResult = await self._backend.execute(txn, timeout)
                if result.succeeded:
                    return
            raise LockLost(self._queue.text, "this candidate does not lead")

        return Deferred.fromCoroutine(run())

    def resign(self) -> Deferred[None]:
        """Give up the leadership or the campaign, if there is one. This never fails."""
        return succeed(None) if self._lock is None else self._lock.release()

    @for_caller
    def leader(self, *, timeout: float | None = None) -> Deferred[KeyValue | None]:
        """Return the leader's key, or None if nobody leads. Its ``create_revision`` is the leader's fencing token.

        :param timeout: seconds; by default the client's ``timeout``.
        :raises NotLeader, DeadlineExceeded: if there was no leader, or no result, in time.
        """
        return Deferred.fromCoroutine(self._queue.read(self._first, timeout)).addCallback(self._leader_in)

    @raises_if_resumed
    async def observe(self) -> AsyncIterator[KeyValue | None]:
        """Iterate over the results of :meth:`leader`: the present one, and then each time that it has changed.

        A state that lasts only briefly may be left out. While the cluster is not available, the iteration waits.
        """
        result = await self._queue.read(self._first)
        while True:
            yield self._leader_in(result)
            result = await self._backend.closed.interrupt(self._change_after(result))

    def _leader_in(self, result: RangeResult) -> KeyValue | None:
        return next(iter(self._queue.contenders(result)), None)

    async def _change_after(self, result: RangeResult) -> RangeResult:
        queue = self._queue
        leader = self._leader_in(result)
        key, range_end = (queue.prefix, queue.range.range_end) if leader is None else (leader.key, b"")
        while self._leader_in(result) == leader:
            await queue.changes(key, range_end, result.revision)
            result = await queue.read_persistently(self._first)
        return result
