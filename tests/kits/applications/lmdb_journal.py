"""The journal on LMDB, with checkpoints."""

from __future__ import annotations

from contextlib import contextmanager

import lmdb
from zope.interface import implementer

from zlayer_consensus.storage import ICheckpoints, IRestoresInPlace

from .journals import Journal, release


@implementer(ICheckpoints, IRestoresInPlace)
class LmdbJournal(Journal):
    def open(self, directory):
        # Without metasync, a commit is atomic, but a power cut may undo it.
        self.env = lmdb.open(directory, map_size=1 << 34, max_dbs=2, metasync=False)
        self.journal = self.env.open_db(b"journal")
        self.node = self.env.open_db(b"node")
        self.txn = self.env.begin(write=True)
        self.load()

    def close(self):
        self.env.close()  # this aborts the transaction

    def checkpoint(self, record):
        self.txn.put(b"record", record, db=self.node)
        self.txn.commit()
        self.txn = self.env.begin(write=True)

    def drop_checkpoint(self):
        self.txn.delete(b"record", db=self.node)

    def last_checkpoint(self):
        return self.txn.get(b"record", b"", db=self.node)

    def put(self, number, value):
        self.txn.put(number.to_bytes(8), value, db=self.journal)

    def get(self, number):
        return self.txn.get(number.to_bytes(8), db=self.journal)

    @contextmanager
    def savepoint(self):
        outer = self.txn
        try:
            with self.env.begin(write=True, parent=outer) as self.txn:
                yield
        finally:
            self.txn = outer

    def committed_rows(self):
        def rows():
            with self.env.begin() as reader:
                yield None
                for key, value in reader.cursor(self.journal):
                    yield int.from_bytes(key), value

        started = rows()
        next(started)
        return started

    async def replace_rows(self, rows):
        self.txn.drop(self.journal, delete=False)
        async for number, value in rows:
            self.put(number, value)
            if number % 100 == 99:
                self.checkpoint(b"")


application = release(LmdbJournal)
