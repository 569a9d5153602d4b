"""Classes of both kinds whose methods fail, sleep and loop, for nodes in processes of their own."""

from __future__ import annotations

import argparse
import json
import time
from dataclasses import dataclass, field
from typing import Any

from zlayer_consensus.contrib import replicated
from zlayer_consensus.contrib.replicated.sqlite import ReplicatedDatabase

ENDLESS_SQL = "WITH RECURSIVE n (i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n) SELECT count(*) FROM n"


class Buggy(replicated.Replicated):
    def _append(self, text: Any) -> None:
        raise NotImplementedError

    def _do(self, what: str) -> None:
        match what:
            case "RecursionError":
                json.loads("[" * 200_000)
            case "MemoryError":
                _ = [0] * 2**50
            case "SystemExit":
                argparse.ArgumentParser().parse_args(["--unknown"])
            case "wrong type":
                self._append(object())
            case "sleep":
                time.sleep(4)
            case "loop":
                while True:
                    pass
            case "hang":
                while True:
                    time.sleep(0.1)
            case "SQL":
                assert isinstance(self, ReplicatedDatabase)
                self.db.execute(ENDLESS_SQL).fetchone()

    @replicated.command
    def add(self, what: str) -> None:
        self._append(what)
        self._do(what)

    @replicated.command
    def later(self, what: str, count: int = 1) -> None:
        for number in range(count):
            self.timers.set(Buggy._timer(what, number), after=0)

    @replicated.command
    def cancel(self, what: str) -> bool:
        return self.timers.cancel(Buggy._timer(what, 0))

    @replicated.command
    def _timer(self, what: str, number: int) -> None:
        self.add(what)

    @replicated.query
    def ask(self, what: str) -> None:
        self._do(what)


@dataclass
class InFields(Buggy):
    texts: list[str] = field(default_factory=list)

    def _append(self, text: Any) -> None:
        self.texts.append(text)

    @replicated.query
    def all(self, at_least: int = 0) -> list[str]:
        return self.texts if len(self.texts) >= at_least else []


class InDatabase(Buggy, ReplicatedDatabase):
    migrations = {"texts": "CREATE TABLE texts (text)"}

    def _append(self, text: Any) -> None:
        self.db.execute("INSERT INTO texts VALUES (?)", [text])

    @replicated.query
    def all(self, at_least: int = 0) -> list[str]:
        texts = [text for (text,) in self.db.execute("SELECT text FROM texts ORDER BY rowid")]
        return texts if len(texts) >= at_least else []
