"""Keeps the largest rowid out of the tables.

Once a table has it, SQLite chooses rowids at random, so members would differ. With ``AUTOINCREMENT`` it reports a full
disk instead, which would stop all of them. The triggers are temporary, so they are not a part of snapshots.
"""

from __future__ import annotations

from collections.abc import Callable
from secrets import token_hex
from typing import Any

from ._database import quoted

_UNGUARDED = r"""
    SELECT name FROM sqlite_master WHERE type = 'table' AND name NOT LIKE 'sqlite\_%' ESCAPE '\'
    AND name NOT IN (SELECT tbl_name FROM sqlite_temp_master)
"""
_REFUSE = f"WHEN new._rowid_ = {2**63 - 1} BEGIN SELECT RAISE(ABORT, 'the largest rowid is not allowed'); END"


def guard_rowids(run: Callable[[str], list[Any]]) -> None:
    """Give each table that lacks them the triggers that refuse the largest rowid."""
    for (name,) in run(_UNGUARDED):
        table = quoted(name)
        if run(f"PRAGMA index_xinfo({table})"):  # only a table WITHOUT ROWID is an index
            continue
        keys = [quoted(column) for _, column, *_, is_key in run(f"PRAGMA table_info({table})") if is_key]
        for event in ("INSERT", f"UPDATE OF {', '.join(['rowid', '_rowid_', 'oid', *keys])}"):
            run(f"CREATE TEMP TRIGGER rowid_{token_hex(8)} AFTER {event} ON main.{table} {_REFUSE}")


def unguard_rowids(run: Callable[[str], list[Any]]) -> None:
    """Drop the triggers. With them, ``INSERT ... SELECT`` first copies all its rows into a temporary file."""
    for (name,) in run("SELECT name FROM sqlite_temp_master"):
        run(f"DROP TRIGGER temp.{name}")
