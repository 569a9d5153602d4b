"""Simulates a state machine that sells each seat only once."""

import json

from zope.interface import implementer

import zlayer_consensus as zc
from zlayer_consensus.testing.simulation import Scenario, simulate


@implementer(zc.IStateMachine)
class Seats:
    def __init__(self):
        self.owners = {}
        self.refused = 0

    def apply(self, command, context):
        seat, customer = command
        if seat in self.owners:
            self.refused += 1
            raise zc.DomainError("taken", f"seat {seat} is taken", {"refusals": self.refused})
        self.owners[seat] = customer
        return len(self.owners)

    def snapshot(self, version):
        """The size of a chunk is limited, so each has only some seats. The copy keeps later sales out of them."""
        seats = list(self.owners.items())
        parts = [self.refused, *(seats[start : start + 100] for start in range(0, len(seats), 100))]
        return (json.dumps(part).encode() for part in parts)

    async def restore(self, chunks):
        refused, *parts = [json.loads(chunk) async for chunk in chunks]
        self.owners, self.refused = {seat: owner for part in parts for seat, owner in part}, refused


def buy(random, client):
    """What the clients propose: any seat, and a unique customer."""
    return [f"seat {random.randint(1, 200)}", f"{client}/{random.getrandbits(32)}"]


def owners(machine):
    """Return what the clients read."""
    return dict(machine.owners)


scenario = Scenario(zc.Application(Seats), commands=buy, read=owners)

if __name__ == "__main__":
    report = simulate(scenario, seeds=range(20))
    print(*report.lines(0.0), sep="\n")
