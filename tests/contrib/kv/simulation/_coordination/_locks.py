"""Contenders for one lock, and the checks of what they believe."""

from __future__ import annotations

from contextlib import suppress
from random import Random

from twisted.internet.task import deferLater

from zlayer_consensus.contrib.kv import BaseKeyValueClient, Command, Delete, Event, KeyValue, Lock, Put, Revoke, Txn
from zlayer_consensus.errors import ConsensusError
from zlayer_consensus.testing.simulation._base._context import Context
from zlayer_consensus.testing.simulation._base._time import ProcessClock
from zlayer_consensus.testing.simulation._checks._checker import Checker

from ._reference import Reference

_NAME = b"locks/only"
_GUARDED = b"guarded"
"""The key that holders set to their fencing token, in transactions that their lock guards."""


class Locks:
    """Checks that a client believes that it holds the lock only while its key is the first.

    So no two believe it at a time, and their tokens increase. A contender whose lease or key a third party has removed
    cannot know that at once. It is only checked that its turn had come, and that its guarded transactions fail.
    """

    def __init__(self, context: Context, reference: Reference, checker: Checker) -> None:
        self._context = context
        self._reference = reference
        self._checker = checker
        self._acquired: dict[Lock, ProcessClock] = {}
        """The locks that were acquired and are not released, each with the clock of its client."""
        self._firsts: set[int] = set()
        """The create revisions of all keys that have ever been the first."""
        self._disturbed: set[int] = set()
        """The leases of the contenders against which a third party has sent a command."""
        reference.on_revision = self._changed

    async def contend(self, client: BaseKeyValueClient, clock: ProcessClock, ttl: int, random: Random) -> None:
        """Acquire the lock, write under it and release it, again and again."""
        context, unit = self._context, self._context.config.election_timeout_min
        while True:
            await deferLater(clock, unit * random.random())
            lock = client.lock(_NAME, ttl=ttl, timeout=random.choice((None, None, None, 0, 3 * unit)))
            try:
                await lock.acquire()
            except ConsensusError as error:
                context.count(f"lock: {error.code}")
                continue
            context.count("lock: acquired")
            context.trace("lock", "acquired", lock.key, lock.token)
            if lock.token not in self._firsts:
                raise self._violated(lock, "was acquired, although it has never been the first")
            self._acquired[lock] = clock
            self.check()
            for _ in range(random.randint(0, 3)):
                await deferLater(clock, ttl * random.choice((0.02, 0.1, 0.6)) * random.random())
                self.check()
                with suppress(ConsensusError):  # it is sent even if the client knows that the lock is lost
                    result = await client.txn([lock.guard], [Put(_GUARDED, b"%d" % lock.token)])
                    context.count("lock: guarded write" if result.succeeded else "lock: fenced off")
            await lock.release()
            del self._acquired[lock]

    def disturbance(self, random: Random) -> Command | None:
        """Return a command with which a third party removes contenders, or None if there are none."""
        queue = self._queue()
        if not queue:
            return None
        victims = random.sample(queue, random.randint(1, min(2, len(queue))))
        self._disturbed.update(each.lease for each in victims)
        return Revoke(victims[0].lease) if random.random() < 0.3 else Txn((), tuple(Delete(kv.key) for kv in victims))

    def check(self) -> None:
        """Check what the clients believe now, also those that are paused."""
        for lock, clock in self._acquired.items():
            if lock.held and not clock.dead:
                if lock.lease.id not in self._disturbed and lock.token != self._first():
                    raise self._violated(lock, f"is believed to be held, but the first key is of {self._first()}")
                if (excess := lock.lease.remaining - self._reference.guaranteed(lock.lease.id)) > 0:
                    raise self._violated(lock, f"is relied on for {excess:.3f} s longer than its lease is guaranteed")

    def _changed(self, events: list[Event]) -> None:
        first = self._first()
        self._firsts.add(first)
        for event in events:
            if event.kv.key == _GUARDED and int(event.kv.value) != first:
                text = f"a guarded transaction of token {int(event.kv.value)} succeeds, but the first key is of {first}"
                raise self._checker.violated("locks", text)
        self.check()

    def _queue(self) -> list[KeyValue]:
        return [kv for key, kv in self._reference.keys.items() if key.startswith(_NAME)]

    def _first(self) -> int:
        return min((kv.create_revision for kv in self._queue()), default=0)

    def _violated(self, lock: Lock, text: str) -> Exception:
        return self._checker.violated("locks", f"the lock {lock.key!r} of revision {lock.token} {text}")
