"""What every workload has: a bank, in which each payment has an id, so that the state shows how often it was made."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Final, NamedTuple

import zlayer_consensus as zc

ACCOUNTS: Final = range(3)
CLOSED_ACCOUNT: Final = 9
MAX_ITEMS: Final = 256
"""The most payments in one command."""
OBSERVERS: Final[list[Callable[[Release, str, int], object]]] = []
"""Called with the release, the method and the id of each call that starts to run."""


class Release(NamedTuple):
    """A version of the code.

    :param moves: how many migrations it has that move the balances. They are not additive.
    :param additions: how many additive changes it has.
    :param broken: the method that always fails, in a workload that survives that.
    """

    number: int = 1
    moves: int = 0
    additions: int = 0
    broken: str = ""


@dataclass
class AccountClosed(zc.DomainError):
    account: int


@dataclass(frozen=True)
class Deposit:
    id: int
    account: int
    seconds: float


def observe(release: Release, method: str, id: int) -> None:
    """Report that a call starts to run."""
    for observer in OBSERVERS:
        observer(release, method, id)
