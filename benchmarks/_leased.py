"""A state machine with leases, and the jobs that run inside its nodes."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

from twisted.internet.defer import Deferred
from twisted.internet.task import deferLater

import zlayer_consensus as zc

from ._jobs import pages, repeat
from ._outstanding import Outstanding

__all__ = ["APPLICATION", "RENEWALS_PER_TTL", "leased"]

APPLICATION = f"{__name__}:leased"
RENEWALS_PER_TTL = 3
"""As ``while_leased`` does it."""
_DAY_MS = 86_400_000
_TIMEOUT = 120.0

_holders = Counter[str]()
"""How many holders in this process have a lease now, and how many leases they have lost."""


@dataclass
class State:
    count: int = 0
    deadlines: dict[zc.LeaseId, int] = field(default_factory=dict)


@dataclass(frozen=True)
class Increment(zc.Command[int]):
    pass


def apply(state: State, _command: Increment) -> int:
    state.count += 1
    return state.count


async def grant(node: Any, count: int) -> int:
    """Add leases that nobody renews, and that outlast the measurement; return how many the state has."""
    await repeat(lambda _: node.propose(zc.GrantLease(_DAY_MS), timeout=_TIMEOUT), count, callers=64)
    return await node.read_state(lambda state: len(state.deadlines))


async def _work(_lease: zc.Lease) -> None:
    _holders["held"] += 1
    try:
        await Deferred()  # only the loss of the lease ends this
    finally:
        _holders["held"] -= 1
        _holders["lost"] += 1


async def hold(node: Any, count: int, ttl: float) -> dict[str, int]:
    """Start holders, with their renewals spread evenly, and return :func:`holders`. They run until the node stops."""
    period = ttl / RENEWALS_PER_TTL
    for number in range(count):
        node.clock.callLater(period * number / count, zc.while_leased, node, _work, ttl=ttl)
    await deferLater(node.clock, 2 * period)
    return await holders(node)


async def holders(_node: Any) -> dict[str, int]:
    return {"held": _holders["held"], "lost": _holders["lost"]}


async def write(node: Any, seconds: float) -> dict[str, float]:
    """Propose one command at a time, and return the summary."""
    done: Deferred[dict[str, float]] = Deferred()

    def propose(applied: Callable[[], None]) -> None:
        node.propose(Increment(), timeout=_TIMEOUT).addCallbacks(lambda _: applied(), done.errback)

    Outstanding(propose, 1, seconds, done.callback)
    return await done


leased = zc.Application(
    lambda: zc.FunctionStateMachine(
        State(), apply, leases=lambda state: state.deadlines, on_lease_end=lambda _state, _lease, _context: None
    ),
    name="leased",
    types=zc.declare_raft_types(Increment | zc.LeaseCommand),
    resource=pages(grant, hold, holders, write),
)
