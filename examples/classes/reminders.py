"""Reminders that every node announces, and that the leader sends."""

import subprocess
from dataclasses import dataclass

import zlayer_consensus as zc


@dataclass
class Reminders(zc.Replicated):
    @zc.command
    def remind(self, text: str, seconds: float) -> None:
        self.timers.set(Reminders.send(text), after=seconds)

    @zc.command
    def send(self, text: str) -> None:
        self._mail.enqueue(text)

    @zc.task
    @staticmethod
    def _mail(text: str) -> None:
        subprocess.run(["sendmail", "root"], input=text, text=True, timeout=30, check=True)


def show(change):
    if isinstance(change, zc.TimerFired):
        for applied in change.result:
            print("due:", applied.command.arguments["text"])


reminders = zc.Application(Reminders, main=lambda node: node.on_state_change(show))
