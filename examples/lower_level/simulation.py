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
        return iter([json.dumps([self.owners, self.refused]).encode()])

    async def restore(self, chunks):
        data = b"".join([chunk async for chunk in chunks])
        self.owners, self.refused = json.loads(data)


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
