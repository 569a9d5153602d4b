"""Accounts and payments, on fields and on SQLite, for measuring what a typical application costs.

A payment reads one account, changes one and inserts one record. A lookup reads one account. The benchmark also runs
this module on the code of the former minor version.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Final

import zlayer_consensus as zc
from zlayer_consensus.contrib import replicated
from zlayer_consensus.contrib.replicated.sqlite import ReplicatedDatabase

BALANCE: Final = 1_000_000_000
"""The cents with which an account is opened."""


class InsufficientFunds(zc.DomainError):
    pass


@dataclass
class Account:
    owner: str
    balance: int


@dataclass
class Payment:
    account: int
    cents: int
    reference: str


@dataclass
class InFields(replicated.Replicated, refusals=InsufficientFunds):
    accounts: dict[int, Account] = field(default_factory=dict)
    payments: dict[int, Payment] = field(default_factory=dict)

    @replicated.command
    def open(self, first: int, end: int) -> None:
        """Open the accounts of ``range(first, end)``."""
        self.accounts.update((number, Account(f"owner {number}", BALANCE)) for number in range(first, end))

    @replicated.command
    def pay(self, number: int, cents: int, reference: str) -> int:
        """Return the new balance."""
        account = self.accounts[number]
        if account.balance < cents:
            raise InsufficientFunds()
        account.balance -= cents
        self.payments[len(self.payments) + 1] = Payment(number, cents, reference)
        return account.balance

    @replicated.query
    def lookup(self, number: int) -> Account:
        return self.accounts[number]

    @replicated.query
    def lookup_many(self, numbers: list[int]) -> list[Account]:
        return [self.accounts[number] for number in numbers]

    @replicated.query
    def count_payments(self) -> int:
        return len(self.payments)

    @replicated.query
    def spent(self, first: int, end: int) -> int:
        """Return the cents that have left the accounts of ``range(first, end)``."""
        return sum(BALANCE - self.accounts[number].balance for number in range(first, end))


class InDatabase(ReplicatedDatabase, refusals=InsufficientFunds):
    """The same payments and lookups as in :class:`InFields`."""

    migrations = {
        1: """
            CREATE TABLE accounts (id INTEGER PRIMARY KEY, owner TEXT, balance INTEGER);
            CREATE TABLE payments (id INTEGER PRIMARY KEY, account INTEGER, cents INTEGER, reference TEXT);
        """
    }

    @replicated.command
    def open(self, first: int, end: int) -> None:
        rows = ((number, f"owner {number}", BALANCE) for number in range(first, end))
        self.db.executemany("INSERT INTO accounts VALUES (?, ?, ?)", rows)

    @replicated.command
    def pay(self, number: int, cents: int, reference: str) -> int:
        [(balance,)] = self.db.execute("SELECT balance FROM accounts WHERE id = ?", [number])
        if balance < cents:
            raise InsufficientFunds()
        self.db.execute("UPDATE accounts SET balance = balance - ? WHERE id = ?", [cents, number])
        self.db.execute("INSERT INTO payments (account, cents, reference) VALUES (?, ?, ?)", [number, cents, reference])
        return int(balance) - cents

    @replicated.query
    def lookup(self, number: int) -> Account:
        [(owner, balance)] = self.db.execute("SELECT owner, balance FROM accounts WHERE id = ?", [number])
        return Account(owner, balance)

    @replicated.query
    def count_payments(self) -> int:
        return int(self.db.execute("SELECT count(*) FROM payments").fetchone()[0])

    @replicated.query
    def spent(self, first: int, end: int) -> int:
        sql = "SELECT sum(? - balance) FROM accounts WHERE id >= ? AND id < ?"
        return int(self.db.execute(sql, [BALANCE, first, end]).fetchone()[0])
