"""Queues a job once for each run of a schedule, whichever member leads."""

from dataclasses import dataclass, field
from datetime import datetime
from zoneinfo import ZoneInfo

from cronsim import CronSim
from twisted.internet.task import deferLater

import zlayer_consensus as zc

SCHEDULE = "30 2 * * *"
ZONE = ZoneInfo("Europe/Berlin")


@dataclass(frozen=True)
class Due(zc.Command[None]):
    timestamp: int


@dataclass
class Jobs:
    last_due: int = 0
    pending: list[str] = field(default_factory=list)


def apply(state, due):
    if due.timestamp > state.last_due:  # another leader may have proposed it, too
        if state.last_due:  # the first one lies before the cluster's start
            state.pending.append(f"report {due.timestamp}")
        state.last_due = due.timestamp


async def run_schedule(node, leadership):
    while True:
        latest = int(next(CronSim(SCHEDULE, datetime.now(ZONE), reverse=True)).timestamp())
        if latest > await node.read_state(lambda state: state.last_due):
            await leadership.propose(Due(latest))
        await deferLater(node.clock, 10)


application = zc.Application(
    lambda: zc.FunctionStateMachine(Jobs(), apply),
    name="nightly",
    types=zc.declare_raft_types(Due),
    while_leader=run_schedule,
)
