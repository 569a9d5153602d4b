"""The parts of a database that live queries read, and that batches write. A part is a key with its values."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import partial
from typing import Final

import apsw
from twisted.internet.defer import Deferred

from ...._calls.read_sets import ANY_WRITE, EVERYTHING, MAX_WRITTEN, ReadSet
from .._records import RecordChange
from ._connections import Handle, Reader
from ._database import Database, Parameters, Rows
from ._jobs import Jobs
from ._planner import Key, Planner
from ._writer import Writer

_MAX_KEYS: Final = 256
"""Each costs time for every row that is written to its table. Any write wakes the queries that need further ones."""


def _part(key: Key, values: Iterable[object]) -> int:
    return hash((key, *values))


class Tracker:
    """Learns from queries by which keys they select rows, and has the following batches report their rows by these."""

    def __init__(self) -> None:
        self._keys: dict[Key, int] = {}
        """For each, the number of batches that had started when it was added. Those know nothing of it."""
        self._started = self._ended = 0
        self._planner: tuple[object, Planner] | None = None

    def forget(self) -> None:
        """Drop all keys. No query may rely on them any longer."""
        self._keys = {}

    def query(self, jobs: Jobs, reads: ReadSet, batch: Iterable[Callable[[Database], object]]) -> Deferred[object]:
        """Like :meth:`Jobs.query`, and record what is read."""
        used: set[Key] = set()
        visible = self._ended

        def run(read: Callable[[Database], object], db: Database) -> object:
            assert isinstance(db, Handle) and isinstance(db.connection, Reader)
            recording = Handle(db.connection, partial(self._execute, db, self._planner_for(db.connection), reads, used))
            return reads.timed(partial(read, recording))

        def ended(result: object) -> object:
            for key in used:
                if len(self._keys) < _MAX_KEYS:
                    self._keys.setdefault(key, self._started)
                if self._keys.get(key, visible + 1) > visible:  # a batch that it may not have seen does not report it
                    reads.add(ANY_WRITE)
            return result

        return jobs.query(partial(run, each) for each in batch).addCallback(ended)

    def _planner_for(self, reader: Reader) -> Planner:
        schema = (reader.path, reader.run("PRAGMA schema_version"))
        known = self._planner
        if known is None or known[0] != schema:
            known = self._planner = schema, Planner(reader)
        return known[1]

    @staticmethod
    def _execute(
        db: Database, planner: Planner, reads: ReadSet, used: set[Key], _own: Handle, sql: str, parameters: Parameters
    ) -> Rows:
        found = None
        try:
            rows = db.execute(sql, parameters)
            found = planner.reads(sql, parameters)
            return rows
        finally:
            if found is None:  # also after an error, which the query may catch
                reads.add(ANY_WRITE)
            for key, values in found or ():
                used.add(key)
                reads.add(_part(key, values))

    def start_batch(self, writer: Writer, changes: list[bytes], records: list[RecordChange]) -> Callable[[], set[int]]:
        """Return a function for the writer's thread, which applies changes, and returns the parts that they wrote."""
        self._started += 1
        hook = _Hook(self._keys)

        def apply() -> set[int]:
            schema = writer.control("PRAGMA schema_version")
            writer.apply(changes, records, hook)
            return hook.parts if writer.control("PRAGMA schema_version") == schema else {EVERYTHING}

        return apply

    def end_batch(self, parts: set[int]) -> set[int]:
        """Note that a batch is being reported; return its parts. Batches are applied one at a time."""
        self._ended = self._started
        if EVERYTHING in parts:
            self.forget()
        return parts


class _Hook:
    """A preupdate hook that collects the parts of old and new rows. The update hook misses some changes."""

    def __init__(self, keys: Iterable[Key]) -> None:
        self.parts = {ANY_WRITE}
        self._keys: dict[str, list[Key]] = {}
        for key in keys:
            self._keys.setdefault(key[0], []).append(key)

    def __call__(self, change: apsw.PreUpdate) -> None:
        try:
            for key in self._keys.get(change.table_name, ()):
                for row in filter(None, (change.old, change.new)) if key[1] else [()]:
                    self.parts.add(_part(key, [row[at] for at in key[1]]))
            if len(self.parts) <= MAX_WRITTEN:
                return
        except Exception:  # such as text that is not UTF-8. It must not fail a statement at this member alone
            pass
        self.parts = {EVERYTHING}
        self._keys = {}
