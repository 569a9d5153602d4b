"""What ``accepted-by-0.10.0`` holds. This module has written it, as a program that imported version 0.10.0."""

from __future__ import annotations

from dataclasses import dataclass, field
from datetime import datetime
from pathlib import Path

from tests.kits.applications.meetings import BERLIN, WINTER
from tests.kits.recordings.once_accepted import record
from zlayer_consensus.contrib import replicated

DATA = Path(__file__).parent / "accepted-by-0.10.0"


@dataclass(frozen=True)
class Slot:
    at: datetime

    def __post_init__(self) -> None:
        object.__setattr__(self, "at", self.at.astimezone(BERLIN))


@dataclass
class Diary(replicated.Replicated, name="diary"):
    slots: list[Slot] = field(default_factory=list)
    taken: set[Slot] = field(default_factory=set)
    counts: dict[datetime, int] = field(default_factory=dict)
    reminders: int = 0

    @replicated.command
    def book(self, slot: Slot) -> None:
        own = Slot(slot.at)
        self.slots.append(own)
        self.taken.add(own)
        self.counts[own.at] = 1

    @replicated.command
    def remind_later(self, slot: Slot) -> None:
        self.timers.set(Diary.remind(slot), after=2)

    @replicated.command
    def remind(self, slot: Slot) -> None:
        self.counts[slot.at.astimezone(BERLIN)] += 1
        self.reminders += 1

    @replicated.query
    def after_reminder(self) -> list[list[str]]:
        if not self.reminders:
            return []
        return [
            [each.at.isoformat() for each in self.slots],
            sorted(each.at.isoformat() for each in self.taken),
            [f"{at.isoformat()} {count}" for at, count in self.counts.items()],
        ]


if __name__ == "__main__":
    DATA.mkdir()
    winter = Slot(WINTER)
    summer = Slot(WINTER.replace(month=7))
    record(DATA / "zones", (Diary, [Diary.book(winter)], [Diary.book(summer), Diary.remind_later(summer)]))
