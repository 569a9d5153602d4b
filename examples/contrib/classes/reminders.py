"""Reminders that every node announces, and that the leader sends."""

import subprocess
from dataclasses import dataclass

import zlayer_consensus as zc
from zlayer_consensus.contrib import replicated


@dataclass
class Reminders(replicated.Replicated):
    @replicated.command
    def remind(self, text: str, seconds: float) -> None:
        self.timers.set(Reminders.send(text), after=seconds)

    @replicated.command
    def send(self, text: str) -> None:
        self._mail.enqueue(text)

    @replicated.task
    @staticmethod
    def _mail(text: str) -> None:
        subprocess.run(["sendmail", "root"], input=text, text=True, timeout=30, check=True)


def show(change):
    if isinstance(change, zc.TimerFired):
        for applied in change.result:
            print("due:", applied.command.arguments["text"])


reminders = zc.Application(Reminders, main=lambda node: node.on_state_change(show))
