"""A journal in a database: each command adds a row, so one that is applied twice, or is lost, shows.

``kept_journals`` and ``lmdb_journal`` have the machines with checkpoints.
"""

from __future__ import annotations

import json
import os
import sqlite3
from contextlib import closing, contextmanager
from dataclasses import dataclass
from hashlib import sha256, shake_128

from zope.interface import implementer

import zlayer_consensus as zc
from zlayer_consensus.errors import StorageFailed
from zlayer_consensus.storage import INewCluster, IStateDigest, IStateTimers, IWorkingDirectory

FORMAT = b"journal 1"
_HEAD = 0
"""The number of the row that has what the machine also keeps in memory."""


@dataclass(frozen=True)
class Write(zc.Command[int]):
    """Add a row, and return its number. A key that begins with ``refused`` is written, undone, and refused.

    :param pad: makes the command and its row larger.
    :param grow: makes only the row larger, by this many bytes.
    :param alarm_ms: if there is no alarm yet, one adds the row ``alarm`` after this time.
    """

    key: str
    pad: str = ""
    grow: int = 0
    alarm_ms: int = 0


@dataclass(frozen=True)
class Rows(zc.Query[list[tuple[str, int, int]]]):
    """Return the key, the entry and the cluster time of some rows."""

    first: int = 1
    limit: int = 5000


@implementer(zc.IStateMachine, IStateDigest, IStateTimers, INewCluster)
class Journal:
    """A subclass stores the rows: it has ``put``, ``get``, ``savepoint``, ``committed_rows`` and ``replace_rows``."""

    digest_kind = "journal 1"

    def load(self):
        self.count, self.chain, self.alarm_at = json.loads(self.get(_HEAD) or '[0, "empty", null]')

    def save(self):
        self.put(_HEAD, json.dumps([self.count, self.chain, self.alarm_at]).encode())

    def apply(self, command, context):
        if command.key.startswith("refused"):
            with self.savepoint():
                self.put(self.count + 1, b"never")
                raise zc.DomainError("refused", "as asked for")
        if command.alarm_ms and self.alarm_at is None:
            self.alarm_at = context.elapsed_ms + command.alarm_ms
        filler = shake_128(command.key.encode()).digest(command.grow)
        return self.add(command.key, context, command.pad.encode() + filler)

    def add(self, key, context, pad=b""):
        row = json.dumps([key, context.index, context.elapsed_ms])
        self.count += 1
        self.chain = sha256((self.chain + row).encode()).hexdigest()
        self.put(self.count, row.encode() + b"\n" + pad)
        self.save()
        return self.count

    def next_timer(self):
        return self.alarm_at

    def on_timer(self, context):
        self.alarm_at = None
        self.add("alarm", context)

    def on_new_cluster(self, context):
        self.add("new cluster", context)

    def rows(self, first=1, limit=5000):
        found = []
        while len(found) < limit and (value := self.get(first + len(found))):
            found.append(tuple(json.loads(value.partition(b"\n")[0])))
        return found

    def keys(self):
        return [key for key, _, _ in self.rows()]

    def state_digest(self):
        return self.chain.encode()

    def snapshot(self, version):
        rows = self.committed_rows()

        def chunks():
            with closing(rows):
                yield FORMAT
                for number, value in rows:
                    yield number.to_bytes(8) + value

        return chunks()

    async def restore(self, chunks):
        if await anext(chunks, None) != FORMAT:
            raise ValueError("this is not a snapshot of a journal")
        await self.replace_rows((int.from_bytes(chunk[:8]), chunk[8:]) async for chunk in chunks)
        self.load()


class SqliteRows(Journal):
    """The rows are in SQLite. A subclass has ``commit``, which ``replace_rows`` calls now and then."""

    def open(self, directory):
        self.path = os.path.join(directory, "journal.sqlite")
        self.db = sqlite3.connect(self.path)
        self.db.execute("PRAGMA journal_mode = WAL")
        self.db.execute("PRAGMA synchronous = NORMAL")  # so a power cut undoes commits
        self.db.execute("CREATE TABLE IF NOT EXISTS journal (number INTEGER PRIMARY KEY, value BLOB)")
        self.load()

    def close(self):
        self.db.close()

    def put(self, number, value):
        try:
            self.db.execute("REPLACE INTO journal VALUES (?, ?)", [number, value])
        except sqlite3.OperationalError as error:
            if error.sqlite_errorcode & 0xFF in (sqlite3.SQLITE_IOERR, sqlite3.SQLITE_FULL):
                raise StorageFailed("write", self.path, str(error)) from error
            raise

    def get(self, number):
        row = self.db.execute("SELECT value FROM journal WHERE number = ?", [number]).fetchone()
        return row and row[0]

    @contextmanager
    def savepoint(self):
        self.db.execute("SAVEPOINT command")
        try:
            yield
        except zc.DomainError:
            self.db.execute("ROLLBACK TO command")
            raise
        finally:
            self.db.execute("RELEASE command")

    def committed_rows(self):
        def rows():
            with closing(sqlite3.connect(self.path)) as reader:
                cursor = reader.execute("SELECT * FROM journal")
                yield None
                yield from cursor

        started = rows()
        next(started)
        return started

    async def replace_rows(self, rows):
        self.db.execute("DROP TABLE IF EXISTS incoming")
        self.db.execute("CREATE TABLE incoming (number INTEGER PRIMARY KEY, value BLOB)")
        async for number, value in rows:
            self.db.execute("INSERT INTO incoming VALUES (?, ?)", [number, value])
            if number % 100 == 99:
                self.commit()
        self.commit()
        self.db.execute("DROP TABLE journal")
        self.db.execute("ALTER TABLE incoming RENAME TO journal")


@implementer(IWorkingDirectory)
class RebuiltJournal(SqliteRows):
    """The journal without checkpoints: it commits each change, and is rebuilt at every start."""

    def commit(self):
        self.db.commit()

    def save(self):
        super().save()
        self.commit()


TYPES = zc.declare_raft_types(Write, client_commands=Write, client_queries=Rows)


def release(machine, version=1):
    """Return the application with this class of machine."""
    return zc.Application(
        machine,
        name="journal",
        types=TYPES,
        query=lambda journal, query: journal.rows(query.first, query.limit),
        version=version,
    )
