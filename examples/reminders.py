"""Reminders that the leader sends when their time has come."""

from dataclasses import dataclass, field

import zlayer_consensus as zc


@dataclass
class Reminders(zc.Replicated):
    outbox: dict[int, str] = field(default_factory=dict)

    @zc.command
    def remind(self, text: str, seconds: float) -> None:
        self.timers.set(Reminders._due(self.context.index, text), after=seconds)

    @zc.command
    def _due(self, number: int, text: str) -> None:
        self.outbox[number] = text

    @zc.command
    def _sent(self, number: int) -> None:
        self.outbox.pop(number, None)

    @zc.query
    def unsent(self) -> dict[int, str]:
        return self.outbox


async def send(node, leadership):
    while True:
        outbox = await node.wait_until(Reminders.unsent())
        for number, text in outbox.items():
            print(f"sending reminder {number} in term {leadership.term}: {text}")
            await leadership.propose(Reminders._sent(number))


def show(change):
    if isinstance(change, zc.TimerFired):
        for applied in change.result:
            print("due:", applied.command.arguments["text"])


reminders = zc.Application(Reminders, while_leader=send, main=lambda node: node.on_state_change(show))
