"""Accounts: an application that rejects invalid commands."""

from dataclasses import dataclass

from zlayer_consensus import Application, DomainError, declare_raft_types


@dataclass(frozen=True)
class Transfer:
    """A command. Anything of another type is refused when it is proposed."""

    source: str
    target: str
    cents: int


def transfer(accounts, command):
    """Move money; return what is left."""
    left = accounts.get(command.source, 0) - command.cents
    if command.cents <= 0 or left < 0:
        raise DomainError("not_covered", f"{command.source} cannot pay {command.cents}")
    accounts[command.source] = left
    accounts[command.target] = accounts.get(command.target, 0) + command.cents
    return left


bank = Application({"anna": 100}, transfer, types=declare_raft_types(request=Transfer))
