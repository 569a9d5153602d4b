"""A state machine with a database of its own: accounts in a file of ``sqlite3``."""

import json
import os
import sqlite3
from contextlib import closing
from itertools import count

from zope.interface import implementer

import zlayer_consensus as zc
from zlayer_consensus.storage import IWorkingDirectory

FORMAT = b"accounts 1"


@implementer(zc.IStateMachine, IWorkingDirectory)
class Accounts:
    def open(self, directory):
        # The directory is empty at every start. A file that survived would get the log's commands a second time.
        self.paths = (os.path.join(directory, f"{number}.sqlite") for number in count())
        self.path = next(self.paths)
        self.db = create(self.path)

    def close(self):
        self.db.close()

    def apply(self, command, context):
        account, cents = command
        balance = self.balance(account) + cents
        if balance < 0:
            raise zc.DomainError("overdrawn", f"{account} lacks {-balance} cents")
        with self.db:
            self.db.execute("REPLACE INTO accounts VALUES (?, ?)", [account, balance])
        return balance

    def balance(self, account):
        row = self.db.execute("SELECT cents FROM accounts WHERE name = ?", [account]).fetchone()
        return row[0] if row else 0

    def snapshot(self, version):
        # The query starts now, on a connection of its own, so it does not see later commands.
        reader = sqlite3.connect(self.path)
        return chunks_of(reader, reader.execute("SELECT * FROM accounts ORDER BY name"))

    async def restore(self, chunks):
        if await anext(chunks, None) != FORMAT:
            raise ValueError("this is not a snapshot of accounts")
        path = next(self.paths)
        db = create(path)
        try:
            async for chunk in chunks:
                with db:
                    db.executemany("INSERT INTO accounts VALUES (?, ?)", json.loads(chunk))
            # Only now: reads see the old state until the new one is complete.
            (self.path, self.db), (path, db) = (path, db), (self.path, self.db)
        finally:
            db.close()
            os.remove(path)


def create(path):
    db = sqlite3.connect(path)
    db.execute("PRAGMA journal_mode = WAL")  # a snapshot reads while commands write
    db.execute("PRAGMA synchronous = OFF")  # the node's log and snapshots make the state durable
    db.execute("CREATE TABLE accounts (name TEXT PRIMARY KEY, cents INTEGER) WITHOUT ROWID")
    return db


def chunks_of(reader, rows):
    with closing(reader):
        yield FORMAT
        while some := rows.fetchmany(1000):
            yield json.dumps(some).encode()


application = zc.Application(Accounts)
