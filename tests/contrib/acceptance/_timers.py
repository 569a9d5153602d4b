"""A class with timers for the torture test, on plain objects and in SQLite. It records every run of a timer.

Its commands use the clock, ``uuid4`` and the order of a set, and some raise after they have written.
"""

from __future__ import annotations

import math
import time
import uuid
from dataclasses import dataclass, field

import zlayer_consensus as zc
from zlayer_consensus.contrib import replicated
from zlayer_consensus.contrib.replicated.sqlite import ReplicatedDatabase

__all__ = ["APPLICATIONS", "InDatabase", "InObjects", "Timed"]

APPLICATIONS = {"objects": f"{__name__}:InObjects", "sqlite": f"{__name__}:InDatabase"}


class Timed(replicated.Replicated):
    """Timers with numbers. A run is recorded with its cluster time, and stays until a client collects it."""

    def record(self, number: int) -> None:
        raise NotImplementedError

    def forget(self, number: int) -> None:
        raise NotImplementedError

    def keep(self, client: int, token: str) -> None:
        raise NotImplementedError

    @replicated.query
    def token_of(self, client: int) -> str:
        """Return the last token that a client has drawn, or an empty string."""
        raise NotImplementedError

    @replicated.command
    def draw(self, client: int, ending: str) -> tuple[str, str]:
        """Replace the token of a client; return the old one and the new one, or raise as ``ending`` says."""
        old, new = self.token_of(client), f"{uuid.uuid4()} {time.time()} {set('abcdefgh').pop()}"
        self.keep(client, new)
        if ending:
            raise zc.DomainError(ending) if ending == "refusal" else RecursionError(ending)
        return old, new

    @replicated.query
    def runs(self) -> list[tuple[int, int]]:
        """Return the number and the time of each run that nobody has collected."""
        raise NotImplementedError

    @replicated.query
    def runs_of(self, number: int) -> list[int]:
        return [at_ms for each, at_ms in self.runs() if each == number]

    @replicated.command
    def start(self, number: int, seconds: float) -> int | None:
        """Set or replace a timer, and return its deadline; return None if it has run already."""
        if self.runs_of(number):
            return None
        self.timers.set(Timed._run(number), after=seconds)
        return self.context.elapsed_ms + math.ceil(seconds * 1000)

    @replicated.command
    def cancel(self, number: int) -> bool:
        return self.timers.cancel(Timed._run(number))

    @replicated.command
    def collect(self, number: int) -> list[int]:
        times = self.runs_of(number)
        self.forget(number)
        return times

    @replicated.command
    def _run(self, number: int) -> None:
        self.record(number)


@dataclass
class InObjects(Timed, name="timed"):
    recorded: list[tuple[int, int]] = field(default_factory=list)
    tokens: dict[int, str] = field(default_factory=dict)

    def keep(self, client: int, token: str) -> None:
        self.tokens[client] = token

    @replicated.query
    def token_of(self, client: int) -> str:
        return self.tokens.get(client, "")

    def record(self, number: int) -> None:
        self.recorded.append((number, self.context.elapsed_ms))

    def forget(self, number: int) -> None:
        self.recorded = [each for each in self.recorded if each[0] != number]

    @replicated.query
    def runs(self) -> list[tuple[int, int]]:
        return self.recorded


class InDatabase(Timed, ReplicatedDatabase, name="timed"):
    migrations = {1: "CREATE TABLE runs (number, at_ms); CREATE TABLE tokens (client PRIMARY KEY, token, noise)"}

    def keep(self, client: int, token: str) -> None:
        self.db.execute("REPLACE INTO tokens VALUES (?, ?, random())", [client, token])

    @replicated.query
    def token_of(self, client: int) -> str:
        return "".join(token for (token,) in self.db.execute("SELECT token FROM tokens WHERE client = ?", [client]))

    def record(self, number: int) -> None:
        self.db.execute("INSERT INTO runs VALUES (?, ?)", [number, self.context.elapsed_ms])

    def forget(self, number: int) -> None:
        self.db.execute("DELETE FROM runs WHERE number = ?", [number])

    @replicated.query
    def runs(self) -> list[tuple[int, int]]:
        return self.db.execute("SELECT number, at_ms FROM runs ORDER BY rowid").fetchall()
