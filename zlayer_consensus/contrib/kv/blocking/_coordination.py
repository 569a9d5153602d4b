"""Watches, leases, locks and elections for programs with ordinary, blocking calls. They run on the private reactor."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Self

from ...._adapters.methods import bind, blocking_method
from ...._util.functions import with_fields_of
from ....errors import ConsensusError
from ... import kv
from .._adapters.coordination import BaseElection, BaseLease, BaseLock, BaseWatchStream
from .._adapters.iterators import take_next
from .._client._iterators import raises_if_resumed


class WatchStream(BaseWatchStream):
    """A :class:`~zlayer_consensus.contrib.kv.WatchStream` for ``with`` and ``for``.

    A read that is interrupted loses no event. A watch that nothing refers to any more is closed.
    """

    @with_fields_of(kv.WatchStream.start)
    def start(self) -> Self:
        """Start the watch, and return it. The first read starts it, too."""
        self._reactor.call(self._start)
        return self

    @with_fields_of(kv.WatchStream.read)
    def read(self, *, timeout: float | None = None) -> tuple[kv.Event, ...]:
        """Wait for the next events, for ``timeout`` seconds or without a limit; return those of whole revisions."""
        if self._must_fetch():
            self._reactor.call(lambda: self._fetch(timeout))
        return self._take()

    def close(self) -> None:
        """End the watch, and with it an iteration in another thread. Idempotent."""
        self._reactor.call(self._close)

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> kv.Event:
        if self._must_fetch():
            self._reactor.call(self._fetch)
        if events := self._take(1):
            return events[0]
        raise StopIteration

    def __enter__(self) -> Self:
        return self.start()

    def __exit__(self, *_error: object) -> None:
        if not self._reactor.is_inherited:
            self.close()


class Lease(BaseLease):
    """A :class:`~zlayer_consensus.contrib.kv.Lease` for ``with``. It is renewed in the background."""

    revoke = blocking_method(kv.Lease.revoke)

    @with_fields_of(kv.Lease.grant)
    def grant(self, *, timeout: float | None = None) -> Self:
        """Create the lease within ``timeout`` seconds, start to renew it, and return it."""
        self._reactor.call(lambda: self._target.grant(timeout=timeout), undo=kv.Lease.revoke)
        return self

    def abandon(self, reason: str = "it was abandoned") -> None:
        """Treat the lease as lost: stop renewing it, so that the cluster ends it after its time to live.

        :param reason: the text of its ``LeaseLost``.
        """
        self._reactor.call(lambda: self._target.abandon(reason))

    def when_ended(self) -> ConsensusError | None:
        """Wait until the lease ends. Return a :exc:`~.LeaseLost`, or None if it was revoked."""
        return self._reactor.call(self._target.when_ended)

    def __enter__(self) -> Self:
        return self.grant()

    def __exit__(self, kind: type[BaseException] | None, *_error: object) -> None:
        self._reactor.exit_block(self._target, kind)


class Lock(BaseLock):
    """A :class:`~zlayer_consensus.contrib.kv.Lock` for ``with``.

    The block is not interrupted if the lock is lost, but it then ends with :exc:`~.LockLost`.
    """

    release = blocking_method(kv.Lock.release)

    @property
    def lease(self) -> Lease:
        """The lease of this acquisition. Keys that are attached to it are deleted when the lock is released."""
        return Lease(self._reactor, self._target.lease)

    @with_fields_of(kv.Lock.acquire)
    def acquire(self) -> Self:
        """Wait for the lock, and return it. If this fails, the contender leaves the queue."""
        self._reactor.call(self._target.acquire, undo=kv.Lock.release)
        return self

    def when_ended(self) -> ConsensusError | None:
        """Wait until the lock ends. Return a :exc:`~.LockLost`, or None if it was released."""
        return self._reactor.call(self._target.when_ended)

    def __enter__(self) -> Self:
        return self.acquire()

    def __exit__(self, kind: type[BaseException] | None, *_error: object) -> None:
        self._reactor.exit_block(self._target, kind)


class Election(BaseElection):
    """An :class:`~zlayer_consensus.contrib.kv.Election` whose methods block."""

    proclaim = blocking_method(kv.Election.proclaim)
    resign = blocking_method(kv.Election.resign)
    leader = blocking_method(kv.Election.leader)

    @raises_if_resumed
    def observe(self) -> Iterator[kv.KeyValue | None]:
        """Iterate over the results of :meth:`leader`: the present one, and then each time that it has changed.

        A state that lasts only briefly may be left out. While the cluster is not available, the iteration waits.
        """
        source = self._target.observe()
        while items := self._reactor.call(lambda: take_next(source)):
            yield items[0]

    @with_fields_of(kv.Election.campaign)
    def campaign(self, value: bytes | str, *, timeout: float | None = None) -> Lock:
        """Wait until this candidate leads with ``value``, for ``timeout`` seconds at most; return its lock."""
        campaign = bind(self._target.campaign, value, timeout=timeout)
        return Lock(self._reactor, self._reactor.call(campaign, undo=kv.Lock.release))
