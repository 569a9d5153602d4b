"""The same rate limiter on plain objects and on SQLite. Each command changes one bucket, chosen at random."""

from __future__ import annotations

import random
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final

import zlayer_consensus as zc
from benchmarks._application import Run
from zlayer_consensus.contrib import replicated
from zlayer_consensus.contrib.replicated.sqlite import ReplicatedDatabase

__all__ = ["BUCKETS", "large", "million", "objects", "small"]

BUCKETS: Final = {"objects": 10_000, "small": 10_000, "million": 1_000_000, "large": 2_000_000}
"""How many buckets each application has."""


@dataclass(frozen=True)
class Verdict:
    allowed: bool
    left: float


@dataclass
class Bucket:
    tokens: float
    updated: int
    hits: int = 0


@dataclass
class InObjects(replicated.Replicated):
    by_id: dict[int, Bucket] = field(default_factory=dict)

    @replicated.command
    def take(self, number: int, cost: int) -> Verdict:
        bucket = self.by_id.setdefault(number, Bucket(1e9, 0))
        bucket.tokens -= cost
        bucket.updated = self.context.time_ms
        bucket.hits += 1
        return Verdict(bucket.tokens > 0, bucket.tokens)


class InRows(ReplicatedDatabase):
    @replicated.command
    def take(self, number: int, cost: int) -> Verdict:
        [(tokens,)] = self.db.execute(
            "UPDATE buckets SET tokens = tokens - ?, updated = ?, hits = hits + 1 WHERE id = ? RETURNING tokens",
            (cost, self.context.time_ms, number),
        )
        return Verdict(tokens > 0, float(tokens))


def _application(name: str, kind: Any) -> Any:
    return zc.Application(kind, resource=partial(Run, lambda: kind.take(random.randrange(BUCKETS[name]), 2)))


def _database(name: str, note_bytes: int) -> Any:
    """Return an application whose first migration generates its rows."""
    tables = f"""
        CREATE TABLE buckets (id INTEGER PRIMARY KEY, tokens REAL, updated INTEGER, hits INTEGER, note TEXT);
        WITH RECURSIVE ids (id) AS (SELECT 0 UNION ALL SELECT id + 1 FROM ids LIMIT {BUCKETS[name]})
        INSERT INTO buckets SELECT id, 1e9, 0, 0, printf('%0{note_bytes}d', id) FROM ids;
    """

    class Buckets(InRows):
        migrations = {1: tables}

    return _application(name, Buckets)


objects = _application("objects", InObjects)
small = _database("small", 80)
million = _database("million", 80)
large = _database("large", 980)
