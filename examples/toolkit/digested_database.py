"""The accounts with a running digest, so that the members can compare their databases at no cost."""

import json
from hashlib import sha256

from kept_database import FORMAT, Accounts
from zope.interface import implementer

from zlayer_consensus.storage import IStateDigest


def row_hash(name, cents):
    return int.from_bytes(sha256(f"{cents} {name}".encode()).digest()) if cents else 0


@implementer(IStateDigest)
class DigestedAccounts(Accounts):
    digest_kind = "xor of rows 1"

    def open(self, directory):
        super().open(directory)
        self.db.execute("CREATE TABLE IF NOT EXISTS digest (id INTEGER PRIMARY KEY, value BLOB)")
        row = self.db.execute("SELECT value FROM digest").fetchone()
        self.digest = int.from_bytes(row[0]) if row else 0

    def checkpoint(self, record):
        self.db.execute("REPLACE INTO digest VALUES (1, ?)", [self.state_digest()])
        super().checkpoint(record)

    def state_digest(self):
        return self.digest.to_bytes(32)

    def execute(self, command):
        balance = super().execute(command)
        self.digest ^= row_hash(command.account, balance - command.cents)
        self.digest ^= row_hash(command.account, balance)
        return balance

    async def restore(self, chunks):
        digest = 0

        async def hashed():
            nonlocal digest
            async for chunk in chunks:
                if chunk != FORMAT:
                    for name, cents in json.loads(chunk):
                        digest ^= row_hash(name, cents)
                yield chunk

        await super().restore(hashed())
        self.digest = digest
