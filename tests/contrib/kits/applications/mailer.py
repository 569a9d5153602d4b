"""A class with a table, a task that fails for most addresses, timers and a schedule."""

from __future__ import annotations

from zlayer_consensus.contrib import replicated
from zlayer_consensus.contrib.replicated.sqlite import ReplicatedDatabase

ATTEMPTS: list[str] = []


class Bare(ReplicatedDatabase, name="Mailer"):
    migrations = {"notes": "CREATE TABLE notes (body UNIQUE)"}


class Mailer(Bare, name="Mailer"):
    @replicated.command
    def mail(self, to: str, count: int = 1) -> None:
        for _ in range(count):
            self._send.enqueue(to)

    @replicated.task(concurrency=1)
    @staticmethod
    def _send(to: str) -> None:
        ATTEMPTS.append(to)
        if to == "odd":
            return {"sent": True}  # type: ignore[return-value]
        if to != "fine":
            raise OSError(f"cannot reach {to}")

    @replicated.command
    def remind(self, bodies: list[str]) -> None:
        for body in bodies:
            self.timers.set(Mailer._note(body), after=3600)

    @replicated.command
    def _note(self, body: str) -> None:
        self.db.execute("INSERT INTO notes VALUES (?)", [body])

    @replicated.command(every=86400)
    def _daily(self) -> None:
        self._note("daily")
