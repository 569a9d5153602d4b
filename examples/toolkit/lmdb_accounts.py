"""A replicated database on LMDB: accounts, with an index by balance."""

from dataclasses import dataclass

from lmdb_store import Store

import zlayer_consensus as zc

MOST = 10**18


@dataclass(frozen=True)
class Book(zc.Command[int]):
    account: str
    cents: int


@dataclass(frozen=True)
class Balance(zc.Query[int]):
    account: str


@dataclass(frozen=True)
class Richest(zc.Query[list[str]]):
    pass


class Accounts(Store):
    def execute(self, command, context):
        account = command.account
        before = self.get("accounts", account, 0)
        balance = before + command.cents
        if not 0 <= balance < MOST:
            raise zc.DomainError("out_of_range", f"{account} would have too few or too many cents")
        self.put("accounts", account, balance)
        self.put("by_cents", f"{MOST - before:019} {account}", None)
        self.put("by_cents", f"{MOST - balance:019} {account}", account)
        return balance


def query(accounts, query):
    if isinstance(query, Richest):
        return [account for _, account in accounts.scan("by_cents", limit=10)]
    return accounts.get("accounts", query.account, 0)


TYPES = zc.declare_raft_types(Book, client_commands=Book, client_queries=Balance | Richest)
application = zc.Application(Accounts, name="accounts", types=TYPES, query=query)
