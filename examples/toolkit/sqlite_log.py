"""A log store on the standard library's sqlite3. Name it in a node's file: log_store = "sqlite_log:SqliteLogStore"."""

import dataclasses
import os
import shutil
import sqlite3
from zlib import crc32

import cbor2
from zope.interface import implementer

from zlayer_consensus.errors import LogCompacted, StorageCorrupt, StorageFailed, StorageFull, StorageLocked
from zlayer_consensus.raft import NO_LOG, Entry, EntryKind, HardState, LogId, RecoveredState, RunId
from zlayer_consensus.storage import DiskSpace, Identity, ILogStore, ThreadExecutor

SCHEMA = """
PRAGMA locking_mode = EXCLUSIVE;  -- the first write takes a lock, and keeps it until the connection is closed
PRAGMA journal_mode = WAL;
PRAGMA synchronous = FULL;  -- each commit waits for the disk
PRAGMA fullfsync = ON;  -- on macOS, too
PRAGMA secure_delete = OFF;  -- or a purge writes as much as it deletes, and fails on a disk that is almost full
CREATE TABLE IF NOT EXISTS meta (key TEXT PRIMARY KEY, value BLOB);
CREATE TABLE IF NOT EXISTS log (idx INTEGER PRIMARY KEY, term INTEGER, kind INTEGER, crc INTEGER, raw BLOB);
"""


@implementer(ILogStore)
class SqliteLogStore:
    """Each call is one transaction. One thread runs them in order, so that the reactor never waits for the disk."""

    full = needs_purge = False

    def __init__(self, directory, node_id, *, reactor):
        # Open nothing yet: twistd may still fork.
        self.location = os.path.abspath(os.path.join(directory, "log.sqlite"))
        self._node_id = node_id
        self._thread = ThreadExecutor(reactor, "log")
        self._db = self._error = None
        self._closed = False

    def open(self):
        return self._run(self._open)

    def adopt(self, identity):
        self.identity = dataclasses.replace(identity, incarnation=self.identity.incarnation)
        return self._run(self._set, "identity", dataclasses.astuple(self.identity))

    def save_run_ids(self, known_run_ids):
        return self._run(self._set, "known_run_ids", dict(known_run_ids))

    def write(self, write):
        return self._run(self._write, write)

    def read(self, first, last, max_bytes):
        return self._run(self._read, first, last, max_bytes)

    def purge(self, upto):
        return self._run(self._purge, upto)

    def space(self, keep):
        return self._run(self._space, keep)

    def close(self):
        if not self._closed:
            self._closed = True
            self._thread.run(lambda: self._db is None or self._db.close())
        return self._thread.stop()

    def _run(self, function, *arguments):
        return self._thread.run(self._transaction, function, *arguments)

    # The rest runs in the thread.

    def _transaction(self, function, *arguments):
        if self._error is None:
            try:
                result = function(*arguments)
                self._db.commit()
                return result
            except LogCompacted:
                raise
            except Exception as error:
                # Nobody knows what is on the disk now, so every later call fails, too.
                self._error = self._storage_error(error)
        raise self._error

    def _storage_error(self, error):
        name = getattr(error, "sqlite_errorname", "")
        if name == "SQLITE_BUSY":
            return StorageLocked(self.location, "another process")
        if name in ("SQLITE_CORRUPT", "SQLITE_NOTADB"):
            return StorageCorrupt(self.location, 0, str(error))
        kind = StorageFull if name == "SQLITE_FULL" else StorageFailed
        return error if isinstance(error, StorageCorrupt) else kind("using", self.location, str(error))

    def _get(self, key, default):
        row = self._db.execute("SELECT value FROM meta WHERE key = ?", [key]).fetchone()
        return default if row is None else cbor2.loads(row[0])

    def _set(self, key, value):
        self._db.execute("REPLACE INTO meta VALUES (?, ?)", [key, cbor2.dumps(value)])

    def _entries(self, clause, *arguments):
        for index, crc, raw in self._db.execute(f"SELECT idx, crc, raw FROM log {clause}", arguments):
            if crc32(raw) != crc:  # SQLite has no checksums
                raise StorageCorrupt(self.location, 0, "a checksum does not match", index, index)
            yield Entry.decode(raw)

    def _open(self):
        os.makedirs(os.path.dirname(self.location), mode=0o700, exist_ok=True)
        self._db = sqlite3.connect(self.location, timeout=0)
        self._db.executescript(SCHEMA)
        self.identity = Identity(*self._get("identity", [self._node_id, os.urandom(16)]))
        self.run_id = RunId(*self._get("run_id", [0, b""])).next(os.urandom(8))
        self.known_run_ids = {key: RunId(*value) for key, value in self._get("known_run_ids", {}).items()}
        self._set("identity", dataclasses.astuple(self.identity))
        self._set("run_id", self.run_id)
        purged = LogId(*self._get("purged", NO_LOG))
        tail = tuple(self._entries("ORDER BY idx DESC LIMIT 1"))
        return RecoveredState(
            hard_state=HardState(*self._get("hard_state", [])),
            purged=purged,
            last=tail[0].id if tail else purged,
            terms=tuple(self._db.execute("SELECT min(idx), term FROM log GROUP BY term ORDER BY term")),
            configs=tuple(self._entries("WHERE kind = ? ORDER BY idx", int(EntryKind.CONFIG))),
            tail=tail,
        )

    def _write(self, write):
        if write.reset is not None:
            self._db.execute("DELETE FROM log")
            self._set("purged", write.reset)
        if write.truncate_after is not None:
            self._db.execute("DELETE FROM log WHERE idx > ?", [write.truncate_after])
        rows = [(each.index, each.term, int(each.kind), crc32(each.raw), each.raw) for each in write.entries]
        self._db.executemany("INSERT INTO log VALUES (?, ?, ?, ?, ?)", rows)
        if write.hard_state is not None:
            self._set("hard_state", write.hard_state)

    def _read(self, first, last, max_bytes):
        purged = LogId(*self._get("purged", NO_LOG))
        if first <= purged.index:
            raise LogCompacted(purged.index + 1)
        found = []
        for entry in self._entries("WHERE idx BETWEEN ? AND ? ORDER BY idx", first, last):
            max_bytes -= len(entry.raw)
            if found and max_bytes < 0:
                break
            found.append(entry)
        return found

    def _purge(self, upto):
        if upto.index > LogId(*self._get("purged", NO_LOG)).index:
            self._set("purged", upto)
            self._db.execute("DELETE FROM log WHERE idx <= ?", [upto.index])

    def _space(self, keep):
        usage = shutil.disk_usage(self.location)
        if not usage.total:  # the file system reports no size
            return DiskSpace(1 << 60)
        # A purge does not shrink the file, but later entries reuse its pages.
        [(unused,)] = self._db.execute("SELECT freelist_count * page_size FROM pragma_freelist_count, pragma_page_size")
        self.full = usage.free + unused < keep
        return DiskSpace(usage.free + unused, keep, usage.total)
