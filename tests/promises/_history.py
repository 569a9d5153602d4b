"""What callers, methods and an operator have observed in one run. Times are simulated seconds from its start."""

from __future__ import annotations

from math import inf
from typing import Any, Final, NamedTuple

import attrs

from ._bank import Release

CLIENT, JSON_CLIENT = 0, -1
"""They stand for remote clients where a member's id is expected. So do the results of :func:`pinned_to`."""
QUERIES: Final = ("balance", "share")


@attrs.define(eq=False)
class Call:
    """A command or a query.

    :param at: the member whose program has made it, or a client.
    :param cost: for how many seconds it keeps a member from running other calls.
    :param extra: the arguments after ``seconds``.
    :param outcome: ``ok``, or the name of the error or of the bug; ``lost`` for any error in a process that is ending.
    :param is_in_doubt: whether the caller does not know if it has taken effect.
    :param batcher: the ``Batcher`` through which it was made, if any.
    """

    id: int
    at: int
    method: str
    account: int
    seconds: float
    cost: float
    extra: tuple[Any, ...]
    timeout: float
    started: float
    ended: float = inf
    outcome: str = "lost"
    is_in_doubt: bool = True
    balance: int = 0
    error: str = ""
    batcher: object = None

    def __str__(self) -> str:
        call = f"{self.method} #{self.id} of {self.seconds:g} s at {caller_name(self.at)}, timeout {self.timeout:g}"
        return f"{call}, from {self.started:.2f} to {self.ended:.2f}: {self.outcome} ({self.error or self.balance})"


class Run(NamedTuple):
    """The start of a method. That of a live query has the id 0."""

    time: float
    at: int
    is_at_leader: bool
    release: Release
    method: str
    id: int


@attrs.define
class Period:
    """A time in which a member is down or paused, or in which no leader runs commands."""

    start: float
    end: float = inf
    kind: str = ""
    at: int = 0

    def overlaps(self, start: float, end: float) -> bool:
        return self.start <= end and start <= self.end


@attrs.define
class LiveQuery:
    """One loop over the balance of an account, with the time and the value of each result."""

    at: int
    account: int
    period: Period
    results: list[tuple[float, int]] = attrs.Factory(list)
    error: str = ""


class LostLease(NamedTuple):
    """The loss of a lease, and the time until which its holder had relied on it."""

    time: float
    at: int
    ttl: float
    overrun: float
    relied_until: float


class Violation(NamedTuple):
    """A broken promise. ``kind`` is the same whenever it is broken in the same way."""

    promise: int
    kind: str
    time: float
    text: str


@attrs.define
class History:
    """The observations of a run, each list in the order of time.

    :param outages: the restarts, crashes and pauses.
    :param replacements: when the leader was being replaced, or was migrating.
    :param slow_leaders: when the leader's event loop was slow.
    :param starts: when a voter was started, its id, and its release.
    :param start_times: when each member was started, learners included.
    :param floods: the calls that were made above the capacity, by flood.
    :param problems: the kinds that any member has shown at each poll, except for a failed release that it still has.
    :param statements: the balance and the payments of each account at the end.
    :param violations: those that show without a check.
    :param events: what the operator has done and the members have logged.
    """

    calls: list[Call] = attrs.Factory(list)
    runs: list[Run] = attrs.Factory(list)
    outages: list[Period] = attrs.Factory(list)
    replacements: list[Period] = attrs.Factory(list)
    slow_leaders: list[Period] = attrs.Factory(list)
    starts: list[tuple[float, int, Release]] = attrs.Factory(list)
    start_times: dict[int, list[float]] = attrs.Factory(dict)
    floods: list[list[Call]] = attrs.Factory(list)
    live_queries: list[LiveQuery] = attrs.Factory(list)
    lost_leases: list[LostLease] = attrs.Factory(list)
    problems: list[tuple[float, set[str]]] = attrs.Factory(list)
    statements: dict[int, tuple[int, list[int]]] = attrs.Factory(dict)
    violations: list[Violation] = attrs.Factory(list)
    events: list[tuple[float, str]] = attrs.Factory(list)
    end: float = 0.0


def pinned_to(member: int) -> int:
    """Return what stands for a client that can reach only one member."""
    return JSON_CLIENT - member


def is_client(at: int) -> bool:
    return at <= CLIENT


def member_of(at: int) -> int:
    """Return the member without which a caller can do nothing; 0 if it can use any."""
    return max(at, JSON_CLIENT - at, 0)


def caller_name(at: int) -> str:
    if not is_client(at):
        return f"node {at}"
    return {CLIENT: "a client", JSON_CLIENT: "a client in JSON"}.get(at, f"a client of node {member_of(at)}")
