"""Version 2 of the accounts, with an index by balance. Commands fill it, so that other writes go on meanwhile."""

import json
from contextlib import closing
from dataclasses import dataclass

from kept_database import FORMAT, Accounts, Balance, Book
from zope.interface import implementer

import zlayer_consensus as zc
from zlayer_consensus.storage import IRestoresInPlace

PROGRESS = b"progress "
STEP = 1000


@dataclass(frozen=True)
class FillIndex(zc.Command[bool]):
    """Add further accounts to the index, and return whether it is complete."""


@dataclass(frozen=True)
class Richest(zc.Query[str | None]):
    pass


@implementer(IRestoresInPlace)
class IndexedAccounts(Accounts):
    def open(self, directory):
        super().open(directory)
        self.db.execute("CREATE TABLE IF NOT EXISTS by_cents (cents, name, PRIMARY KEY (cents, name)) WITHOUT ROWID")
        self.db.execute("CREATE TABLE IF NOT EXISTS progress (id INTEGER PRIMARY KEY, next_name TEXT)")

    def next_name(self):
        """Return the name from which on the index lacks the accounts, or None if it is complete."""
        row = self.db.execute("SELECT next_name FROM progress").fetchone()
        return row[0] if row else ""

    def is_indexed(self, name):
        next_name = self.next_name()
        return next_name is None or name < next_name

    def execute(self, command):
        if isinstance(command, FillIndex):
            return self.fill_index()
        balance = super().execute(command)
        if self.is_indexed(command.account):
            before = balance - command.cents
            self.db.execute("DELETE FROM by_cents WHERE cents = ? AND name = ?", [before, command.account])
            self.db.execute("INSERT INTO by_cents VALUES (?, ?)", [balance, command.account])
        return balance

    def fill_index(self):
        select = "SELECT cents, name FROM accounts WHERE name >= ? ORDER BY name LIMIT ?"
        rows = self.db.execute(select, [self.next_name(), STEP + 1]).fetchall()
        self.db.executemany("INSERT INTO by_cents VALUES (?, ?)", rows[:STEP])
        next_name = rows[STEP][1] if len(rows) > STEP else None
        self.db.execute("REPLACE INTO progress VALUES (1, ?)", [next_name])
        return next_name is None

    def richest(self):
        if self.next_name() is not None:
            raise zc.DomainError("index_incomplete", "propose FillIndex until it returns true")
        row = self.db.execute("SELECT name FROM by_cents ORDER BY cents DESC, name DESC").fetchone()
        return row[0] if row else None

    def snapshot(self, version):
        chunks = super().snapshot(version)
        if version < 2:  # that version could not restore the further chunk
            return chunks
        return with_progress(chunks, self.next_name())

    async def restore(self, chunks):
        self.db.execute("DELETE FROM by_cents")
        self.db.execute("DELETE FROM progress")
        await super().restore(self.indexing(chunks))

    async def indexing(self, chunks):
        async for chunk in chunks:
            if chunk.startswith(PROGRESS):
                self.db.execute("INSERT INTO progress VALUES (1, ?)", [json.loads(chunk.removeprefix(PROGRESS))])
                continue
            if chunk != FORMAT:
                rows = [(cents, name) for name, cents in json.loads(chunk) if self.is_indexed(name)]
                self.db.executemany("INSERT INTO by_cents VALUES (?, ?)", rows)
            yield chunk


def with_progress(chunks, name):
    with closing(chunks):  # an aborted snapshot closes its connection
        # Start chunks first: closing a generator that has not started does not run its cleanup.
        yield next(chunks)
        yield PROGRESS + json.dumps(name).encode()
        yield from chunks


def query(accounts, query):
    return accounts.richest() if isinstance(query, Richest) else accounts.balance(query.account)


TYPES = zc.declare_raft_types(Book | FillIndex, client_commands=Book | FillIndex, client_queries=Balance | Richest)
application = zc.Application(IndexedAccounts, name="accounts", types=TYPES, query=query, version=2)
