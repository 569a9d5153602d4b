"""Watches at the nodes and of clients, and the check that each shows exactly the committed history."""

from __future__ import annotations

from random import Random

from twisted.internet.defer import CancelledError
from twisted.internet.task import deferLater

from zlayer_consensus._access.rights import ANYBODY
from zlayer_consensus.contrib.kv import (
    TO_THE_END,
    BaseKeyValueClient,
    Changes,
    Event,
    KeyValueService,
    Watch,
    Watcher,
    prefix_end,
)
from zlayer_consensus.errors import ConsensusError, DomainError, RequestRefused
from zlayer_consensus.testing._difference import short
from zlayer_consensus.testing.simulation._base._context import Context
from zlayer_consensus.testing.simulation._checks._checker import Checker
from zlayer_consensus.testing.simulation._machines._host import Process

from ._reference import Reference, in_range

_RANGES = (
    (b"\0", TO_THE_END),
    (b"k", b"l"),
    (b"k0", b""),
    (b"k1", b"lf"),
    (b"leased/", b"leased0"),
    (b"leased/0", b""),
    (b"locks/", b"locks0"),
    (b"quiet", b""),
)
"""The keys that are watched: those of the ordinary clients, of leases, of locks, and one that never changes."""


class Cursor:
    """The position of one watch in the committed history.

    :param name: the watch's name in messages.
    :param start: the first revision that it has to report.
    """

    def __init__(self, reference: Reference, checker: Checker, name: str, request: Watch, start: int) -> None:
        self.next = start
        self._reference = reference
        self._checker = checker
        self._name = f"{name}, {request},"
        self._request = request
        self._reported = 0

    def expected(self, last: int) -> list[Event]:
        """Return the events that the watch has yet to report, up to a revision."""
        request, events = self._request, self._reference.events
        return [
            event if request.prev_kv else Event(event.kv)
            for revision in range(self.next, last + 1)
            for event in events.get(revision, ())
            if in_range(event.kv.key, request.key, request.range_end)
            and (request.deletes if event.deleted else request.puts)
        ]

    def reported(self, changes: Changes) -> None:
        """Check what the watch reports next."""
        # A watch that starts in the future is complete up to its start.
        if not self._reported <= changes.revision <= max(self._reference.revision, self.next - 1):
            text = f"reports revision {changes.revision} after {self._reported}; the last is {self._reference.revision}"
            raise self.violated(text)
        found, expected = self._comparable(list(changes.events)), self._comparable(self.expected(changes.revision))
        if found != expected:
            same = next((at for at, pair in enumerate(zip(found, expected, strict=False)) if pair[0] != pair[1]), None)
            at = min(len(found), len(expected)) if same is None else same
            text = f"reports {short(found[at:])} where revisions {self.next} to {changes.revision} have"
            raise self.violated(f"{text} {short(expected[at:])}")
        self._reported = changes.revision
        self.next = max(self.next, changes.revision + 1)

    def compacted(self, error: DomainError | RequestRefused) -> None:
        """Check the error with which the watch ends if the history no longer covers it."""
        if error.reason != "compacted" or error.details["oldest"] <= self.next:
            raise self.violated(f"ends at revision {self.next} with {error}")

    def violated(self, text: str) -> Exception:
        """Record a violation by this watch, and return it."""
        return self._checker.violated("watches", f"{self._name} {text}")

    def _comparable(self, events: list[Event]) -> list[Event]:
        return [Event(each.kv) if each.kv.mod_revision in self._reference.compactions else each for each in events]


async def follow(
    context: Context, reference: Reference, checker: Checker, client: BaseKeyValueClient, random: Random
) -> None:
    """Read watches of the client library, which resume at other nodes, and check everything that they report."""
    unit = context.config.election_timeout_min
    while True:
        await deferLater(client.clock, unit * random.random())
        prefix, prev_kv = random.choice((b"k", b"k0", b"l")), random.random() < 0.5
        start = random.choice((0, max(1, reference.revision + random.randint(-3, 3))))
        stream = client.watch(
            prefix, prefix=True, start_revision=start, prev_kv=prev_kv, progress_seconds=max(0.1, unit)
        )
        try:
            await stream.start()
        except ConsensusError:
            continue
        request = Watch(prefix, prefix_end(prefix), start, prev_kv)
        cursor = Cursor(reference, checker, "a client's watch", request, start or stream.revision + 1)
        try:
            while True:
                events = await stream.read()
                cursor.reported(Changes(stream.revision, events))
                context.count("watch: events at a client", len(events))
        except (DomainError, RequestRefused) as error:
            cursor.compacted(error)
        except ConsensusError:  # a disk has failed
            context.count("watch: failed")
        stream.close()


class NodeWatch:
    """A watch that is read inside a node's process, quickly or slowly, until it fails or is closed."""

    def __init__(
        self, context: Context, reference: Reference, checker: Checker, process: Process, random: Random
    ) -> None:
        self.process = process
        self.is_open = True
        self._context = context
        self._reference = reference
        self._checker = checker
        self._random = random
        self._watcher: Watcher | None = None
        self._cursor: Cursor | None = None

    async def run(self, service: KeyValueService) -> None:
        """Open the watch, and check everything that it reports."""
        context, random, unit = self._context, self._random, self._context.config.election_timeout_min
        puts, deletes = random.choices(((True, True), (True, False), (False, True)), (6, 1, 1))[0]
        request = Watch(
            *random.choice(_RANGES),
            start_revision=random.choice((0, max(1, self._reference.revision + random.randint(-8, 4)))),
            prev_kv=random.random() < 0.5,
            puts=puts,
            deletes=deletes,
            progress_seconds=unit * random.choice((0, 0, 0.5, 2)),
            require_leader=random.random() < 0.3,
        )
        pause = unit * random.choice((0, 0, 0.3, 2))
        try:
            self._watcher = watcher = await service.watch(ANYBODY, request)
            name, start = f"a watch at node {self.process.host.node_id}", request.start_revision or watcher.revision + 1
            self._cursor = Cursor(self._reference, self._checker, name, request, start)
            while self.is_open:
                changes = await watcher.read()
                self._cursor.reported(changes)
                context.count("watch: events" if changes.events else "watch: progress", len(changes.events) or 1)
                if pause and not context.is_converging:
                    await deferLater(self.process.clock, pause * random.random())
        except DomainError as error:
            if self._cursor is None:
                raise
            self._cursor.compacted(error)
            context.count("watch: compacted")
        except ConsensusError:
            context.count("watch: failed")
        except CancelledError:
            if self.is_open:
                raise
        self.close()

    def behind(self) -> Cursor | None:
        """Return the watch's position, if its node has applied events that it has not reported."""
        cursor = self._cursor
        if self.is_open and cursor is not None and cursor.expected(self.process.replica.machine.revision):
            return cursor
        return None

    def close(self) -> None:
        """End the watch. Call this inside its process."""
        self.is_open = False
        if self._watcher is not None:
            self._watcher.close()
