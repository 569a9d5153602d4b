"""Accounts whose leader tries each command before it gets into the log."""

from contextlib import suppress
from dataclasses import dataclass, field

import zlayer_consensus as zc


@dataclass(frozen=True)
class Deposit(zc.Command[None]):
    account: str
    cents: int


@dataclass(frozen=True)
class Transfer(zc.Command[None]):
    source: str
    target: str
    cents: int


@dataclass
class Accounts:
    balances: dict[str, int] = field(default_factory=dict)


def plan(state, command):
    """Return the new balances, or refuse. This only reads the state."""
    if command.cents <= 0:
        raise zc.DomainError("invalid", "the amount must be positive")

    match command:
        case Deposit(account, cents):
            return {account: state.balances.get(account, 0) + cents}
        case Transfer(source, target, cents):
            if source == target or state.balances.get(source, 0) < cents:
                raise zc.DomainError("declined", f"{source} cannot pay that to {target}")
            return {source: state.balances[source] - cents, target: state.balances.get(target, 0) + cents}


def apply(state, command):
    state.balances.update(plan(state, command))


def check_command(state, command, quota_bytes):
    with suppress(zc.DomainError):  # apply decides on refusals, because only it sees all earlier commands
        plan(state, command)


application = zc.Application(
    lambda: zc.FunctionStateMachine(Accounts(), apply),
    name="accounts",
    types=zc.declare_raft_types(Deposit | Transfer, client_commands=Deposit | Transfer),
    check_command=check_command,
)
