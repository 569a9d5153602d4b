"""The example of version 0.13 on ``sqlite3``, unchanged. Programs have copied it, and have to keep working."""

import json
import os
import sqlite3
from contextlib import closing, contextmanager
from dataclasses import dataclass

from zope.interface import implementer

import zlayer_consensus as zc
from zlayer_consensus.errors import StorageFailed
from zlayer_consensus.storage import ICheckpoints

FORMAT = b"accounts 1"
COLUMNS = "(name TEXT PRIMARY KEY, cents INTEGER) WITHOUT ROWID"
DISK_ERRORS = (sqlite3.SQLITE_IOERR, sqlite3.SQLITE_FULL, sqlite3.SQLITE_CORRUPT)


@dataclass(frozen=True)
class Book(zc.Command[int]):
    account: str
    cents: int


@dataclass(frozen=True)
class Balance(zc.Query[int]):
    account: str


@implementer(zc.IStateMachine, ICheckpoints)
class Accounts:
    def open(self, directory):
        self.path = os.path.join(directory, "accounts.sqlite")
        with disk_errors(self.path):
            self.db = sqlite3.connect(self.path)
            self.db.execute("PRAGMA journal_mode = WAL")  # a snapshot reads while commands write
            self.db.execute("PRAGMA synchronous = FULL")  # with NORMAL, a power cut may cost a rebuild; never OFF
            self.db.execute(f"CREATE TABLE IF NOT EXISTS accounts {COLUMNS}")
            self.db.execute("CREATE TABLE IF NOT EXISTS checkpoint (id INTEGER PRIMARY KEY, record BLOB)")

    def close(self):
        self.db.close()  # without a commit

    def checkpoint(self, record):
        self.db.execute("REPLACE INTO checkpoint VALUES (1, ?)", [record])
        self.db.commit()  # the only commit

    def drop_checkpoint(self):
        self.db.execute("DELETE FROM checkpoint")  # this begins the transaction

    def last_checkpoint(self):
        row = self.db.execute("SELECT record FROM checkpoint").fetchone()
        return row[0] if row else b""

    def apply(self, command, context):
        with disk_errors(self.path):
            return self.execute(command)

    def execute(self, command):
        account = command.account
        balance = self.balance(account) + command.cents
        if balance < 0:
            raise zc.DomainError("overdrawn", f"{account} has too few cents")
        if balance >= 2**63:  # SQLite would raise an exception, and that would stop every member
            raise zc.DomainError("too_large", f"{account} would have too many cents")
        self.db.execute("REPLACE INTO accounts VALUES (?, ?)", [account, balance])
        return balance

    def balance(self, account):
        row = self.db.execute("SELECT cents FROM accounts WHERE name = ?", [account]).fetchone()
        return row[0] if row else 0

    def snapshot(self, version):
        # The query starts now, on a connection of its own, so it sees the last commit, and no later one.
        reader = sqlite3.connect(self.path)
        return chunks_of(reader, reader.execute("SELECT * FROM accounts ORDER BY name"))

    async def restore(self, chunks):
        if await anext(chunks, None) != FORMAT:
            raise ValueError("this is not a snapshot of accounts")
        with disk_errors(self.path):
            await self.replace_accounts(chunks)

    async def replace_accounts(self, chunks):
        self.db.execute("DROP TABLE IF EXISTS incoming")
        self.db.execute(f"CREATE TABLE incoming {COLUMNS}")
        count = 0
        async for chunk in chunks:
            self.db.executemany("INSERT INTO incoming VALUES (?, ?)", json.loads(chunk))
            count += 1
            if count % 100 == 0:
                self.checkpoint(b"")  # so that no commit is large

        # Only now: reads see the old state until the new one is complete.
        self.db.execute("DROP TABLE accounts")
        self.db.execute("ALTER TABLE incoming RENAME TO accounts")


@contextmanager
def disk_errors(path):
    try:
        yield
    except sqlite3.DatabaseError as error:
        if getattr(error, "sqlite_errorcode", 0) & 0xFF in DISK_ERRORS:
            raise StorageFailed("write", path, str(error)) from error
        raise


def chunks_of(reader, rows):
    with closing(reader):
        yield FORMAT
        some, size = [], 0
        for name, cents in rows:
            some.append((name, cents))
            size += len(name) + 20
            if size > 50_000:
                yield json.dumps(some).encode()
                some, size = [], 0
        yield json.dumps(some).encode()


def query(accounts, query):
    return accounts.balance(query.account)


TYPES = zc.declare_raft_types(Book, client_commands=Book, client_queries=Balance)
application = zc.Application(Accounts, name="accounts", types=TYPES, query=query)
