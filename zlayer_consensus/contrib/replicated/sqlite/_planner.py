"""Finds the rows that a statement can read. When in doubt, it says more: a whole table, or anything.

SQLite's own planner does the analysis. The statement is compiled, and never run, against a copy of the schema whose
tables are virtual. For each use of a table, the planner offers the terms ``column = value`` that all its rows have to
satisfy. The authorizer is no substitute: it does not report ``b`` in ``SELECT x FROM a JOIN b USING (id)``.
"""

from __future__ import annotations

import re
import weakref
from collections.abc import Mapping
from contextlib import suppress
from secrets import token_hex
from threading import Lock
from typing import Any, Final, NamedTuple, TypeAlias

import apsw

from ._connections import Connection, single_statement
from ._database import LOWER_CASE, TOKEN, Parameters, plain_values, quoted

Key: TypeAlias = tuple[str, tuple[int, ...]]
"""A table, and the positions of the columns by which rows are selected. Without any, it stands for all rows."""
_Offer: TypeAlias = tuple[str, list[tuple[int, str, object]]]
"""A table, and for each term the position of its column, its collation, and its value if that is a literal."""
_Plan: TypeAlias = list[tuple[str, dict[int, tuple[int, str]]]]
"""Each use of a table. With it, by column, the position and the name of the parameter that the column equals."""

_PARAMETER: Final = re.compile(r"(\?\d*|[:@$][\w$\x80-\U0010ffff]+)|" + TOKEN.pattern, TOKEN.flags)
_NUMERIC: Final = re.compile(r"[\s\d.eE+-]*(\0|\Z)")
_LABEL: Final = f"parameter {token_hex(8)} "
_MAX_PLANS: Final = 1000
_MAX_SQL: Final = 20_000
"""Longer statements are not analysed, because their plans are kept."""
_VIRTUAL: Final = 2
"""What ``table_xinfo`` says about a generated column that is not stored."""


class _Column(NamedTuple):
    name: str
    declared: str
    collation: str


class _Table:
    """A virtual table, which only notes what the planner offers to it."""

    def __init__(self, name: str, offers: list[_Offer]) -> None:
        self._name = name
        self._offers = offers

    def BestIndexObject(self, info: apsw.IndexInfo) -> bool:
        terms: list[tuple[int, str, object]] = []
        for at in range(info.nConstraint):
            if info.get_aConstraint_op(at) == apsw.SQLITE_INDEX_CONSTRAINT_EQ and info.get_aConstraint_usable(at):
                column = info.get_aConstraint_iColumn(at)
                collation = info.get_aConstraint_collation(at)
                terms.append((column, collation, info.get_aConstraint_rhs(at)))
                # The planner offers an ON term to the left table of a LEFT JOIN, too, although it does not restrict
                # that. Only if the term is accepted does it notice, and ask again without it.
                info.set_aConstraintUsage_argvIndex(at, len(terms))
        self._offers.append((self._name, terms))
        return True


class _Module:
    """Makes the virtual tables."""

    def __init__(self, columns: Mapping[str, list[_Column]], offers: list[_Offer]) -> None:
        self._columns = columns
        self._offers = offers

    def Create(self, _db: object, _module: str, _schema: str, name: str) -> tuple[str, _Table]:
        columns = (f"{quoted(each)} {kind and quoted(kind)} COLLATE {by}" for each, kind, by in self._columns[name])
        return f"CREATE TABLE x({', '.join(columns)})", _Table(name, self._offers)

    Connect = Create


class Planner:
    """Analyses statements for one schema. Any thread may use it.

    :param db: a connection whose transaction sees that schema.
    """

    def __init__(self, db: Connection) -> None:
        self._shadow = apsw.Connection(":memory:")
        # Also at exit: APSW can crash if the interpreter's last collection closes a connection with virtual tables.
        weakref.finalize(self, self._shadow.close)
        self._lock = Lock()
        self._offers: list[_Offer] = []
        self._columns: dict[str, list[_Column]] = {}
        self._opaque: set[str] = set()
        """The tables with a virtual column, whose rows the preupdate hook cannot read."""
        self._plans: dict[str, _Plan | None] = {}
        module: Any = _Module(self._columns, self._offers)
        self._shadow.create_module("shadow", module, use_bestindex_object=True)
        unreported = db.search_tables()  # the preupdate hook does not see their rows
        for kind, name, sql in db.run("SELECT type, name, sql FROM sqlite_master WHERE name NOT GLOB 'sqlite_*'"):
            with suppress(apsw.Error):  # no statement that needs it will compile
                if kind == "table" and name not in unreported:
                    self._add_table(db, name)
                elif kind == "view":
                    self._shadow.execute(sql)

    def _add_table(self, db: Connection, name: str) -> None:
        rows = db.run(f"PRAGMA table_xinfo({quoted(name)})")
        self._columns[name] = [_Column(row[1], row[2], db.raw.column_metadata("main", name, row[1])[1]) for row in rows]
        if any(row[-1] == _VIRTUAL for row in rows):
            self._opaque.add(name)
        self._shadow.execute(f"CREATE VIRTUAL TABLE {quoted(name)} USING shadow")

    def reads(self, sql: str, parameters: Parameters) -> list[tuple[Key, list[object]]] | None:
        """Return for each use of a table a key, and the values that all rows have in its columns; None if unknown."""
        if len(sql) > _MAX_SQL:
            return None
        with self._lock:
            if sql not in self._plans:
                if len(self._plans) >= _MAX_PLANS:
                    self._plans.clear()
                self._plans[sql] = self._plan(sql)
            if (plan := self._plans[sql]) is None:
                return None
        given: Any = plain_values(sql, parameters)
        found = []
        for table, terms in plan:
            values = {at: given[name[1:] if isinstance(given, Mapping) else n] for at, (n, name) in terms.items()}
            columns = sorted(at for at in values if _is_compared_as_it_is(values[at], self._columns[table][at]))
            found.append(((table, tuple(columns)), [values[at] for at in columns]))
        return found

    def _plan(self, sql: str) -> _Plan | None:
        sql, keyword = single_statement(sql)
        if keyword not in ("select", "values"):
            return None
        with_labels, labels = _labelled(sql)
        try:
            real = self._offered(sql)
            labelled = self._offered(with_labels)
        except (apsw.Error, UnicodeError):  # such as INDEXED BY, sqlite_sequence, or a literal that is not UTF-8
            return None
        # Labels only say which parameter is meant. SQLite simplifies "'text' IS NULL OR ...", and evaluates CAST.
        if _outline(real) != _outline(labelled) or re.search(r"\bcast\b", sql, re.IGNORECASE):
            return [(table, {}) for table, _ in real]
        plan: _Plan = []
        for table, terms in labelled:
            usable = [] if table in self._opaque else [each for each in terms if each[1].upper() == "BINARY"]
            plan.append((table, {at: labels[value] for at, _, value in usable if at >= 0 and value in labels}))
        return plan

    def _offered(self, sql: str) -> list[_Offer]:
        self._offers.clear()
        with suppress(apsw.BindingsError):  # it has been compiled by then
            self._shadow.execute(f"EXPLAIN {sql}", can_cache=False).close(True)
        return self._offers.copy()


def _labelled(sql: str) -> tuple[str, dict[object, tuple[int, str]]]:
    """Replace each parameter with a text of its own; return the SQL, and by text the position and the name."""
    labels: dict[object, tuple[int, str]] = {}
    positions: dict[str, int] = {}
    count = 0

    def label(match: re.Match[str]) -> str:
        nonlocal count
        if not (name := match[1]):
            return match[0]
        is_numbered = name[0] == "?"
        position = int(name[1:] or count + 1) - 1 if is_numbered else positions.setdefault(name, count)
        count = max(count, position + 1)
        text = f"{_LABEL}{len(labels)}"
        labels[text] = position, name
        return f" '{text}' "

    return _PARAMETER.sub(label, sql), labels


def _outline(offers: list[_Offer]) -> object:
    return [(table, [(column, collation) for column, collation, _ in terms]) for table, terms in offers]


def _is_compared_as_it_is(value: object, column: _Column) -> bool:
    """Return whether the affinity of a column certainly does not convert a value."""
    kind = column.declared.translate(LOWER_CASE)
    if "int" not in kind and any(each in kind for each in ("char", "clob", "text")):
        return not isinstance(value, int | float)
    return not (isinstance(value, str) and _NUMERIC.match(value))
