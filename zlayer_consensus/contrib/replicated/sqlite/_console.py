"""Runs the SQL of an operator. The result is JSON already, so that the event loop need not convert it."""

from __future__ import annotations

import json
import math
import sqlite3
from collections.abc import Iterable, Iterator
from itertools import islice
from typing import Any, Final

from ....errors import DomainError
from ._database import Database, InvalidValue, Rows, check_script, quoted, statements_of

_MAX_ROWS: Final = 10_000
_MAX_BYTES: Final = 1 << 20


def run_sql(db: Database, script: str, may_write: bool) -> str:
    """Run statements; return the columns and the first rows of the last one, and how many rows all have changed.

    :raises DomainError: with the reason ``invalid_sql``. A mistake of an operator is no failure of the application.
    """
    statements = list(statements_of(script))
    changed = 0
    where = ""
    if not statements or (len(statements) > 1 and not may_write):
        raise DomainError(
            "invalid_sql", f"expected one statement, not {len(statements)}; only a write may have several"
        )
    result: dict[str, object] = {}
    db._restrict(_candidates)
    try:
        check_script(script)
        for number, (_, statement) in enumerate(statements, 1):
            where = f"statement {number}: " if len(statements) > 1 else ""
            try:
                rows = db.execute(statement)
                shown, has_more = _first_rows(rows)
            except InvalidValue as error:
                if not isinstance(error.__context__, UnicodeDecodeError):
                    raise
                rows = _with_escapes(db, statement)
                shown, has_more = _first_rows(rows)
            changed += max(0, rows.rowcount)
            result = {"columns": rows.columns, "rows": shown, "more": has_more, "changed": changed}
        return json.dumps(result)
    except (sqlite3.Error, ValueError) as error:  # the latter for a null character
        is_write = getattr(error, "sqlite_errorcode", None) == sqlite3.SQLITE_READONLY and not may_write
        problem = "this statement writes; if you mean that, use --write" if is_write else str(error)
        if getattr(error, "sqlite_errorcode", None) == sqlite3.SQLITE_TOOBIG:
            problem += "; with fewer columns in the result, each value may be larger"
        raise DomainError("invalid_sql", where + problem) from None


def _with_escapes(db: Database, statement: str) -> Rows:
    """Run a statement again whose result has a text that is not UTF-8.

    APSW cannot return such a text. So texts are fetched as blobs, and blobs as hexadecimal texts.
    """
    try:
        columns = db.execute(f"SELECT * FROM ({statement}\n) LIMIT 0").columns
    except sqlite3.OperationalError:  # it is no SELECT, and must not run twice
        raise InvalidValue("a text in its result is not UTF-8; return it with CAST(... AS BLOB)") from None
    swapped = ", ".join(
        f"CASE typeof({each}) WHEN 'text' THEN CAST({each} AS BLOB) WHEN 'blob' THEN hex({each}) ELSE {each} END"
        for each in map(quoted, columns)
    )
    rows = db.execute(f"SELECT {swapped} FROM ({statement}\n)")
    return Rows((tuple(map(_swapped_back, row)) for row in rows), lambda: columns)


def _swapped_back(value: object) -> object:
    if isinstance(value, bytes):
        return value.decode(errors="backslashreplace")
    return bytes.fromhex(value) if isinstance(value, str) else value


def _candidates(rows: Iterable[Any]) -> Iterator[Any]:
    """Yield rows up to the first one that certainly does not fit into a response."""
    size = 0
    for row in islice(rows, _MAX_ROWS + 1):
        yield row
        if (size := size + _least_size(row)) > _MAX_BYTES:
            return


def _least_size(row: Any) -> int:
    return sum(len(each) if isinstance(each, str | bytes) else 1 for each in row)


def _first_rows(rows: Iterable[Any]) -> tuple[list[list[Any]], bool]:
    """Return the rows that fit into a response, and whether there are more."""
    shown: list[list[Any]] = []
    size = 0
    for row in rows:
        if len(shown) == _MAX_ROWS or _least_size(row) > _MAX_BYTES:
            return shown, True
        values = [_plain(each) for each in row]
        if (size := size + len(json.dumps(values))) > _MAX_BYTES:
            return shown, True
        shown.append(values)
    return shown, False


def _plain(value: object) -> object:
    if isinstance(value, bytes):
        return {"hex": value.hex()}
    return repr(value) if isinstance(value, float) and not math.isfinite(value) else value
