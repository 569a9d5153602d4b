"""The same rate limiter on plain objects and on SQLite. Each command changes one bucket, chosen at random."""

from __future__ import annotations

import random
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final

from tests.kits.functions import function_application
from tests.kits.sqlite import sqlite_application
from zlayer_consensus import declare_raft_types
from zlayer_consensus.sqlite import Database
from zlayer_consensus.storage import ApplyContext

from ._application import Bucket, Run, Verdict

__all__ = ["BUCKETS", "large", "million", "objects", "small"]

BUCKETS: Final = {"objects": 10_000, "small": 10_000, "million": 1_000_000, "large": 2_000_000}
"""How many buckets each application has."""


@dataclass(frozen=True)
class Take:
    bucket: int
    cost: int


@dataclass
class Buckets:
    by_id: dict[int, Bucket] = field(default_factory=dict)


def _take_from_object(state: Buckets, command: Take, context: ApplyContext) -> Verdict:
    bucket = state.by_id.setdefault(command.bucket, Bucket(1e9, 0))
    bucket.tokens -= command.cost
    bucket.updated = context.time_ms
    bucket.hits += 1
    return Verdict(bucket.tokens > 0, bucket.tokens)


def _take_from_row(db: Database, command: Take, context: ApplyContext) -> Verdict:
    [(tokens,)] = db.execute(
        "UPDATE buckets SET tokens = tokens - ?, updated = ?, hits = hits + 1 WHERE id = ? RETURNING tokens",
        (command.cost, context.time_ms, command.bucket),
    )
    return Verdict(tokens > 0, float(tokens))


def _options(name: str) -> dict[str, Any]:
    def command() -> Take:
        return Take(random.randrange(BUCKETS[name]), 2)

    return {"types": declare_raft_types(Take, Verdict), "resource": partial(Run, command)}


def _database(name: str, note_bytes: int) -> Any:
    """Return an application whose first migration generates its rows."""
    tables = f"""
        CREATE TABLE buckets (id INTEGER PRIMARY KEY, tokens REAL, updated INTEGER, hits INTEGER, note TEXT);
        WITH RECURSIVE ids (id) AS (SELECT 0 UNION ALL SELECT id + 1 FROM ids LIMIT {BUCKETS[name]})
        INSERT INTO buckets SELECT id, 1e9, 0, 0, printf('%0{note_bytes}d', id) FROM ids;
    """
    return sqlite_application(_take_from_row, migrations={1: tables}, **_options(name))


objects = function_application(Buckets(), _take_from_object, **_options("objects"))
small = _database("small", 80)
million = _database("million", 80)
large = _database("large", 980)
