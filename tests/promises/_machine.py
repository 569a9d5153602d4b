"""A bank that is a plain state machine. Its state has two layouts, and each migration changes from one to the other."""

from __future__ import annotations

from dataclasses import dataclass, field
from functools import partial
from math import ceil
from typing import Any, Final

import zlayer_consensus as zc

from ._bank import CLOSED_ACCOUNT, AccountClosed, Release, observe


@dataclass(frozen=True)
class Pay(zc.Command[int]):
    id: int
    account: int


@dataclass(frozen=True)
class PayMany(zc.Command[list[int | AccountClosed]]):
    """The payments of a ``Batcher``. Each has its own balance or refusal."""

    payments: list[Pay]


@dataclass(frozen=True)
class Order(zc.Command[int]):
    """Makes a payment, and sets a timer for a second one, with the negated id."""

    id: int
    account: int
    after: float


@dataclass(frozen=True)
class Balance(zc.Query[int]):
    id: int
    account: int


@dataclass(frozen=True)
class Statement(zc.Query[tuple[int, list[int]]]):
    """Returns the balance, and the ids of the payments in their order."""

    account: int


Timer = tuple[int, int, int]
"""The cluster time at which it is due, and the id and the account of its payment."""


@dataclass
class Journal:
    """The layout with all payments in one list.

    :param payments: the id and the account of each.
    :param versions: how many payments were made at each version. Members that disagree on a rise differ in this.
    """

    payments: list[tuple[int, int]] = field(default_factory=list)
    balances: dict[int, int] = field(default_factory=dict)
    timers: list[Timer] = field(default_factory=list)
    versions: dict[int, int] = field(default_factory=dict)
    leases: dict[zc.LeaseId, int] = field(default_factory=dict)

    def add(self, id: int, account: int) -> None:
        self.payments.append((id, account))
        self.balances[account] = self.balance(account) + 1

    def balance(self, account: int) -> int:
        return self.balances.get(account, 0)

    def payments_to(self, account: int) -> list[int]:
        return [id for id, each in self.payments if each == account]


@dataclass
class Accounts:
    """The layout with the ids of the payments by account."""

    payments: dict[int, list[int]] = field(default_factory=dict)
    timers: list[Timer] = field(default_factory=list)
    versions: dict[int, int] = field(default_factory=dict)
    leases: dict[zc.LeaseId, int] = field(default_factory=dict)

    def add(self, id: int, account: int) -> None:
        self.payments.setdefault(account, []).append(id)

    def balance(self, account: int) -> int:
        return len(self.payments_to(account))

    def payments_to(self, account: int) -> list[int]:
        return self.payments.get(account, [])


State = Journal | Accounts


def migrate(old: State, context: zc.ApplyContext) -> State:
    new: State
    if isinstance(old, Journal):
        new = Accounts(timers=old.timers, versions=old.versions)
        payments = old.payments
    else:
        new = Journal(timers=old.timers, versions=old.versions)
        payments = [(id, account) for account, ids in old.payments.items() for id in ids]
    for id, account in payments:
        new.add(id, account)
    return new


def _pay(state: State, id: int, account: int, context: zc.ApplyContext) -> int | AccountClosed:
    if account == CLOSED_ACCOUNT:
        return AccountClosed(account)
    state.add(id, account)
    state.versions[context.version] = state.versions.get(context.version, 0) + 1
    return state.balance(account)


def apply(release: Release, state: State, command: Pay | PayMany | Order, context: zc.ApplyContext) -> object:
    if isinstance(command, PayMany):
        for each in command.payments:
            observe(release, "deposit_many", each.id)
        return [_pay(state, each.id, each.account, context) for each in command.payments]

    observe(release, "order" if isinstance(command, Order) else "deposit", command.id)
    result = _pay(state, command.id, command.account, context)
    if isinstance(result, AccountClosed):
        raise result
    if isinstance(command, Order):
        state.timers.append((context.elapsed_ms + ceil(1000 * command.after), -command.id, command.account))
    return result


def query(release: Release, state: State, asked: Balance | Statement) -> object:
    if isinstance(asked, Statement):
        return state.balance(asked.account), state.payments_to(asked.account)
    observe(release, "balance", asked.id)
    return state.balance(asked.account)


def next_timer(state: State) -> int | None:
    return min((due_ms for due_ms, _, _ in state.timers), default=None)


def on_timer(release: Release, state: State, context: zc.ApplyContext) -> None:
    for timer in sorted(state.timers):
        due_ms, id, account = timer
        if due_ms <= context.elapsed_ms:
            observe(release, "credit", id)
            state.timers.remove(timer)
            _pay(state, id, account, context)


_TYPES: Final = zc.declare_raft_types(
    Pay | PayMany | Order | zc.LeaseCommand,
    client_commands=Pay | PayMany | Order | zc.LeaseCommand,
    client_queries=Balance | Statement,
    refusals=AccountClosed,
)


def version_of(release: Release) -> int:
    return 1 + release.moves + release.additions


def bank(release: Release, previous: zc.Application[Any, Any, Any] | None) -> zc.Application[Any, Any, Any]:
    """Return the application of a release.

    :param previous: the application before its latest migration, if it has one.
    """
    state = Accounts() if release.moves % 2 else Journal()
    timers: dict[str, Any] = {"next_timer": next_timer, "on_timer": partial(on_timer, release)}
    leases: dict[str, Any] = {"leases": lambda state: state.leases, "on_lease_end": lambda state, lease, context: None}
    return zc.Application(
        lambda: zc.FunctionStateMachine(state, partial(apply, release), **timers, **leases),
        name="bank",
        types=_TYPES,
        query=partial(query, release),
        version=version_of(release),
        previous=previous,
        migrate=migrate if previous else None,
    )
