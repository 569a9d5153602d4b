"""A bank that uses most features of a class. Each payment has an id, so the state shows how often it has been made."""

from __future__ import annotations

from dataclasses import dataclass, field
from functools import cache, partial
from typing import Annotated, Any, ClassVar, Final

from pydantic import AfterValidator, BaseModel

import zlayer_consensus as zc
from tests.contrib.kits.simulated_nodes.classes import spend
from tests.promises._bank import ACCOUNTS, CLOSED_ACCOUNT, MAX_ITEMS, AccountClosed, Deposit, Release, observe
from zlayer_consensus.contrib import replicated
from zlayer_consensus.contrib.replicated.sqlite import ReplicatedDatabase

SCHEDULE_SECONDS: Final = 20


class NewBug(Exception):
    pass


def _start(release: Release, method: str, id: int, seconds: float) -> None:
    observe(release, method, id)
    spend(seconds)
    if method == release.broken:
        raise NewBug(f"release {release.number} is broken")


def _validate(seconds: float) -> float:
    if seconds:
        spend(seconds)
    return seconds


class Form(BaseModel):
    """In JSON, its validator takes ``seconds``. Callers always set those, even to the default, and never the note."""

    seconds: Annotated[float, AfterValidator(_validate)] = 0.0
    note: str = ""


class Bank(replicated.Replicated, refusals=AccountClosed):
    """Every call takes ``seconds``. A timer or a task makes a second payment, with the negated id of its command."""

    RELEASE: ClassVar[Release]

    @replicated.command
    def deposit(self, id: int, account: int, seconds: float) -> int:
        _start(self.RELEASE, "deposit", id, seconds)
        return self.pay(id, account)

    @replicated.command
    def deposit_many(self, deposits: list[Deposit]) -> list[int | AccountClosed]:
        """Make the payments of a ``Batcher``. Each has its own balance or refusal."""
        results: list[int | AccountClosed] = []
        for position, each in enumerate(deposits):
            _start(self.RELEASE, "deposit_many", each.id, each.seconds)
            if each.account == CLOSED_ACCOUNT:
                results.append(AccountClosed(each.account))
            else:
                results.append(self.pay(each.id, each.account, position))
        return results

    @replicated.query
    def balance(self, id: int, account: int, seconds: float) -> int:
        _start(self.RELEASE, "balance", id, seconds)
        return self.read(account)

    @replicated.command
    def submit(self, id: int, account: int, seconds: float, form: Form) -> int:
        _start(self.RELEASE, "submit", id, seconds - form.seconds)
        assert form.model_fields_set == {"seconds"}
        return self.pay(id, account)

    @replicated.command
    def split(self, id: int, account: int, seconds: float, parts: int) -> int:
        """In every release, this and ``share`` fail for no parts."""
        _start(self.RELEASE, "split", id, seconds)
        return self.pay(id, account) // parts

    @replicated.query
    def share(self, id: int, account: int, seconds: float, parts: int) -> int:
        _start(self.RELEASE, "share", id, seconds)
        return self.read(account) // parts

    @replicated.command
    def order(self, id: int, account: int, seconds: float, kind: str, takes: float) -> int:
        _start(self.RELEASE, "order", id, seconds)
        if kind == "timer":
            self.timers.set(Bank._credit(-id, account), after=takes)
        else:
            (self._mail if kind == "mail" else self._collect).enqueue(-id, account, takes)
        return self.pay(id, account)

    @replicated.task(concurrency=1000)  # so that its own limit never holds one back
    @staticmethod
    def _collect(id: int, account: int, seconds: float) -> zc.Command[None]:
        _start(Release(), "task", id, seconds)
        return Bank._credit(id, account)

    @replicated.task
    @staticmethod
    def _mail(id: int, account: int, seconds: float) -> zc.Command[None]:
        _start(Release(), "task", id, seconds)
        return Bank._credit(id, account)

    @replicated.command
    def _credit(self, id: int, account: int) -> None:
        _start(self.RELEASE, "credit", id, 0.001)
        self.pay(id, account)

    @replicated.command(every=SCHEDULE_SECONDS)
    def _interest(self) -> None:
        _start(self.RELEASE, "schedule", 0, 0.001)
        self.pay(0, ACCOUNTS[0])

    @replicated.query
    def statement(self, account: int) -> tuple[int, list[int]]:
        """Return the balance, and the ids of the payments in their order."""
        return self.read(account), self.payments_to(account)

    def pay(self, id: int, account: int, position: int = 0) -> int:
        number = self.context.index * MAX_ITEMS + position
        self.write(number, id, account, balance := self.read(account) + 1)
        if account == CLOSED_ACCOUNT:
            raise AccountClosed(account)
        return balance

    def read(self, account: int) -> int:
        raise NotImplementedError

    def write(self, number: int, id: int, account: int, balance: int) -> None:
        raise NotImplementedError

    def payments_to(self, account: int) -> list[int]:
        raise NotImplementedError


@dataclass
class Payment:
    id: int
    account: int


@dataclass
class _FieldsBank(Bank):
    payments: dict[int, Payment] = field(default_factory=dict)
    by_account = replicated.Index(payments, "account")

    def balances(self) -> dict[int, int]:
        balances: dict[int, int] = getattr(self, f"balances{self.RELEASE.moves}")
        return balances

    def read(self, account: int) -> int:
        return self.balances().get(account, 0)

    def write(self, number: int, id: int, account: int, balance: int) -> None:
        self.payments[number] = Payment(id, account)
        assert list(self.by_account(account, reverse=True, limit=1)) == [number]
        self.balances()[account] = balance

    def payments_to(self, account: int) -> list[int]:
        return [each.id for each in self.by_account(account).values()]


class _DatabaseBank(Bank, ReplicatedDatabase):
    migrations = {
        "payments": "CREATE TABLE payments (number INTEGER PRIMARY KEY, id INT, account INT)",
        "balances": "CREATE TABLE balances0 (account INTEGER PRIMARY KEY, balance INT)",
    }

    def read(self, account: int) -> int:
        rows = self.db.execute(f"SELECT balance FROM balances{self.RELEASE.moves} WHERE account = ?", [account])
        return sum(balance for (balance,) in rows.fetchall())

    def write(self, number: int, id: int, account: int, balance: int) -> None:
        self.db.execute("INSERT INTO payments VALUES (?, ?, ?)", [number, id, account])
        self.db.execute(f"REPLACE INTO balances{self.RELEASE.moves} VALUES (?, ?)", [account, balance])

    def payments_to(self, account: int) -> list[int]:
        rows = self.db.execute("SELECT id FROM payments WHERE account = ? ORDER BY number", [account])
        return [id for (id,) in rows.fetchall()]


def _move_field(number: int, data: dict[str, Any]) -> None:
    spend(1.0)
    data[f"balances{number}"] = dict(data[f"balances{number - 1}"])


def _move_table(number: int) -> str:
    return (
        f"CREATE TABLE balances{number} (account INTEGER PRIMARY KEY, balance INT);"
        f"INSERT INTO balances{number} SELECT * FROM balances{number - 1}"
    )


@cache
def bank(release: Release, is_database: bool) -> type[Bank]:
    """Return the class of a release. As the manual advises, a migration keeps the field or table that it replaces."""
    name, moves = f"Release{release.number}", range(1, release.moves + 1)
    attributes: dict[str, Any] = {"RELEASE": release, "__module__": __name__}
    if is_database:
        attributes["migrations"] = {f"move{each}": _move_table(each) for each in moves} | {
            f"add{each}": f"CREATE TABLE notes{each} (text TEXT)" for each in range(release.additions)
        }
        return type(name, (_DatabaseBank,), attributes, name="bank")
    fields = [f"balances{each}" for each in (0, *moves)]
    attributes["migrations"] = {f"move{each}": partial(_move_field, each) for each in moves}
    attributes["__annotations__"] = dict.fromkeys(fields, dict[int, int])
    attributes |= {each: field(default_factory=dict) for each in fields}
    return dataclass(type(name, (_FieldsBank,), attributes, name="bank"))
