"""The journal on SQLite with checkpoints, and the mistakes that such a machine can make."""

from __future__ import annotations

from zope.interface import implementer

import zlayer_consensus as zc
from zlayer_consensus.storage import ICheckpoints, IStateVersions

from .journals import SqliteRows, release


@implementer(ICheckpoints)
class KeptJournal(SqliteRows):
    def open(self, directory):
        super().open(directory)
        self.db.execute("CREATE TABLE IF NOT EXISTS checkpoint (id INTEGER PRIMARY KEY, record BLOB)")

    def checkpoint(self, record):
        self.db.execute("REPLACE INTO checkpoint VALUES (1, ?)", [record])
        self.db.commit()

    def drop_checkpoint(self):
        self.db.execute("DELETE FROM checkpoint")

    def last_checkpoint(self):
        row = self.db.execute("SELECT record FROM checkpoint").fetchone()
        return row[0] if row else b""

    def commit(self):
        self.checkpoint(b"")


@implementer(IStateVersions)
class NotesVersions(KeptJournal):
    """Adds a row when the version rises."""

    def on_version(self, context):
        if context.version > 1:
            self.add(f"version {context.version}", context)


class CommitsRightly(KeptJournal):
    """Commits each command in the way that is allowed."""

    def save(self):
        super().save()
        self.checkpoint(b"")


class UsesSavepoints(KeptJournal):
    """Releasing a savepoint commits, unless ``drop_checkpoint`` has begun a transaction."""

    def apply(self, command, context):
        with self.savepoint():
            return super().apply(command, context)


class BeginsWithWith(KeptJournal):
    """``sqlite3`` begins no transaction for such a statement."""

    def put(self, number, value):
        self.db.execute("WITH new AS (VALUES (?, ?)) REPLACE INTO journal SELECT * FROM new", [number, value])


# Mistakes


class CommitsInApply(KeptJournal):
    def add(self, key, context, pad=b""):
        with self.db:
            return super().add(key, context, pad)


class CommitsInClose(KeptJournal):
    def close(self):
        self.db.commit()
        super().close()


class CommitsInDrop(KeptJournal):
    def drop_checkpoint(self):
        with self.db:
            super().drop_checkpoint()


class ClearsRecordInSnapshot(KeptJournal):
    def snapshot(self, version):
        self.checkpoint(b"")
        return super().snapshot(version)


class ForgetsToCommit(KeptJournal):
    def checkpoint(self, record):
        self.db.execute("REPLACE INTO checkpoint VALUES (1, ?)", [record])


class ForgetsToDrop(KeptJournal):
    def drop_checkpoint(self):
        pass


class KeepsRecordInRestore(KeptJournal):
    async def restore(self, chunks):
        record = self.last_checkpoint()
        await super().restore(chunks)
        self.checkpoint(record)


class CountsInMemory(KeptJournal):
    """``open`` does not load the number of the rows, or the digest."""

    def open(self, directory):
        super().open(directory)
        self.count = 0
        self.chain = "empty"


class RollsBackRefusals(KeptJournal):
    def apply(self, command, context):
        try:
            return super().apply(command, context)
        except zc.DomainError:
            self.db.rollback()
            raise


@implementer(IStateVersions)
class DefersAKey(KeptJournal):
    """The row ``orphan``, and the rise to version 2, break a foreign key that only the commit checks."""

    def open(self, directory):
        super().open(directory)
        self.db.execute("PRAGMA foreign_keys = ON")
        self.db.execute("CREATE TABLE IF NOT EXISTS child (parent REFERENCES checkpoint DEFERRABLE INITIALLY DEFERRED)")

    def add(self, key, context, pad=b""):
        if key == "orphan":
            self.db.execute("INSERT INTO child VALUES (7)")
        return super().add(key, context, pad)

    def on_version(self, context):
        if context.version > 1:
            self.add("orphan", context)


class CommitsAndRollsBack(CommitsInApply, RollsBackRefusals):
    pass


class HidesItsCommits(CommitsInApply):
    """Only pretends to drop its record, so the node cannot see that it applies commands twice after a crash."""

    is_dropped = False

    def checkpoint(self, record):
        super().checkpoint(record)
        self.is_dropped = False

    def drop_checkpoint(self):
        self.is_dropped = True

    def last_checkpoint(self):
        return b"" if self.is_dropped else super().last_checkpoint()


application = release(KeptJournal)
defers = release(DefersAKey)
defers_in_the_rise = release(DefersAKey, 2)
