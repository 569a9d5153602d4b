"""
Classes of both kinds for the simulator, in good, broken, buggy and stale releases, and a model of what they do.

Their commands use the clock, ``uuid4``, random numbers and sets, and many fail after they have written. Each returns
what it has drawn, so that the model can follow. They have timers of both kinds, a schedule, and a task that may fail.
``scenario`` has fields for odd seeds, and a database for even ones.
"""

from __future__ import annotations

import math
import sqlite3
import sys
import time
from collections import deque
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import timedelta
from random import Random, choice
from typing import Any
from uuid import uuid4

import zlayer_consensus as zc
from zlayer_consensus.contrib import replicated
from zlayer_consensus.contrib.replicated._records import task_id
from zlayer_consensus.contrib.replicated.sqlite import Database, ReplicatedDatabase
from zlayer_consensus.testing.simulation import Propose, Scenario
from zlayer_consensus.testing.simulation._checks._ledger import is_timeout
from zlayer_consensus.testing.simulation._plans._actions import Logged
from zlayer_consensus.testing.simulation._plans._plan import Plan
from zlayer_consensus.testing.simulation._plans._version import Version

_KEYS = 4
_RECENT = 5
_PERIOD_MS = 500
_ENDINGS = {"return": 12, "refuse": 2, "raise": 2, "exit": 1, "wrong result": 1, "break": 1}


@dataclass
class Receipt:
    """The result of ``add``: its context, what it has drawn, and the state that it has left."""

    index: int
    elapsed_ms: int
    time_ms: int
    note: str
    count: int
    recent: list[int]


@dataclass
class Contents:
    """The state that all releases have."""

    counts: dict[int, int]
    notes: dict[int, str]
    tags: set[int]
    recent: list[int]


def _parcels(token: int, index: int) -> list[str]:
    """Return the arguments of the tasks that ``add`` enqueues: none, one or two."""
    return [f"{token}/{index}/{number}" for number in range(token % 4 - 1)]


class Shop(replicated.Replicated):
    """The methods of the first release. Each command has a token that makes it unique."""

    HAS_BUG = False

    def raise_count(self, key: int, amount: int) -> int:
        raise NotImplementedError

    def write(self, token: int, key: int, note: str) -> str:
        """Store a tag and a note; return the note as it is stored."""
        raise NotImplementedError

    def break_storage(self) -> None:
        """Do something that the kind of state refuses."""
        raise NotImplementedError

    def pop_tag(self) -> int:
        raise NotImplementedError

    def dump(self) -> Contents:
        raise NotImplementedError

    @replicated.command
    def add(self, token: int, key: int, after: float | None, ending: str) -> Receipt:
        count = self.raise_count(key, token % 1000)
        note = self.write(token, key, f"{uuid4()} {time.time()} {self.context.now}")
        if after is not None:
            self.timers.set(Shop._ring(key), after=after)
            self.timers.set(Shop._alarm(key), at=self.context.now + timedelta(seconds=after))
        for parcel in _parcels(token, self.context.index):
            self._ship.enqueue(parcel)
        if ending == "refuse":
            raise zc.DomainError("refused", details={"count": count})
        if ending == "raise":
            raise KeyError(count)
        if ending == "exit":
            sys.exit(count)
        if ending == "break":
            self.break_storage()
        if ending == "wrong result":
            return count  # type: ignore[return-value]
        context = self.context
        return Receipt(context.index, context.elapsed_ms, context.time_ms, note, count, self.dump().recent)

    @replicated.command(frees_space=True)
    def take(self, token: int) -> int:
        if not self.dump().tags:
            raise zc.DomainError("empty")
        return self.pop_tag()

    @replicated.command
    def cancel(self, token: int, key: int) -> bool:
        if self.HAS_BUG:
            raise LookupError("the release has a bug")
        return self.timers.cancel(Shop._ring(key))

    @replicated.command
    def _ring(self, key: int) -> int:
        count = self.raise_count(key, 1)
        if count % 5 == 0:
            raise zc.DomainError("refused")
        return count // bool(count % 7)

    @replicated.command
    def _alarm(self, key: int) -> int:
        return self.context.time_ms

    @replicated.command(every=_PERIOD_MS / 1000)
    def _tick(self) -> int:
        self.raise_count(0, 1)
        return self.context.time_ms

    @replicated.task(concurrency=2)
    @staticmethod
    def _ship(parcel: str) -> zc.Command[None] | None:
        raise NotImplementedError("only its substitute runs")

    @replicated.command
    def _shipped(self, parcel: str) -> None:
        self.raise_count(1, 1)

    @replicated.query
    def contents(self) -> Contents:
        return self.dump()

    @replicated.query
    def count(self, key: int) -> int:
        return self.dump().counts[key]


class Bonus(replicated.Replicated):
    """The command that the second release adds. The third renames what it uses."""

    def raise_bonus(self) -> int:
        raise NotImplementedError

    @replicated.command
    def reward(self, token: int) -> int:
        return self.raise_bonus()


# Fields


@dataclass
class Fields1(Shop, name="shop"):
    counts: dict[int, int] = field(default_factory=dict)
    notes: dict[int, str] = field(default_factory=dict)
    tags: set[int] = field(default_factory=set)
    recent: deque[int] = field(default_factory=deque)
    by_key = replicated.Index(counts)

    def raise_count(self, key: int, amount: int) -> int:
        self.counts[key] = self.counts.get(key, 0) + amount
        return self.counts[key]

    def write(self, token: int, key: int, note: str) -> str:
        self.tags |= {token % 16}
        self.notes[key] = note
        self.recent.append(token)
        if len(self.recent) > _RECENT:
            self.recent.popleft()
        return note

    def break_storage(self) -> None:
        self.notes[0] = object()  # type: ignore[assignment]

    def pop_tag(self) -> int:
        return self.tags.pop()

    def dump(self) -> Contents:
        return Contents(self.by_key(), dict(self.notes), set(self.tags), list(self.recent))


def _double(data: dict[str, Any]) -> None:
    data["counts"] = {key: 2 * count + 1 for key, count in data["counts"].items()}


def _rename(data: dict[str, Any]) -> None:
    _double(data)
    data["extra"] = data.pop("bonus", 0)


def _break(data: dict[str, Any]) -> None:
    _double(data)
    raise ArithmeticError("the migration has a bug")


@dataclass
class Fields2(Fields1, Bonus, name="shop"):
    migrations = {"double": _double}
    bonus: int = 0

    def raise_bonus(self) -> int:
        self.bonus += 1
        return self.bonus


@dataclass
class BrokenFields(Fields2, name="shop"):
    migrations = {"broken": _break}


@dataclass
class Fields3(Fields1, Bonus, name="shop"):
    migrations = {"double": _double, "rename": _rename}
    extra: int = 0

    def raise_bonus(self) -> int:
        self.extra += 1
        return self.extra


@dataclass
class StaleFields(Fields1, name="shop"):
    pass


@dataclass
class BuggyFields(Fields2, name="shop"):
    HAS_BUG = True


@dataclass
class Fields4(Fields3, name="shop"):
    migrations = {"double_after_rollback": _double, "rename_after_rollback": _double}


# A database

_TABLES = """
CREATE TABLE counts (key INTEGER PRIMARY KEY, count, note);
CREATE TABLE tags (tag INTEGER PRIMARY KEY);
CREATE TABLE recent (id INTEGER PRIMARY KEY, token)
"""
_DOUBLE = "UPDATE counts SET count = 2 * count + 1"


class Database1(Shop, ReplicatedDatabase, name="shop"):
    migrations = {"tables": _TABLES}

    def raise_count(self, key: int, amount: int) -> int:
        sql = "INSERT INTO counts VALUES (?, ?, NULL) ON CONFLICT DO UPDATE SET count = count + excluded.count"
        [(count,)] = self.db.execute(f"{sql} RETURNING count", [key, amount])
        return int(count)

    def write(self, token: int, key: int, note: str) -> str:
        with suppress(sqlite3.IntegrityError):
            self.db.execute("INSERT INTO tags VALUES (?)", [token % 16])
        self.db.execute("SAVEPOINT trial")
        self.db.execute("DELETE FROM tags")
        self.db.execute("ROLLBACK TO trial")
        row = self.db.execute("INSERT INTO recent (token) VALUES (?)", [token]).lastrowid
        self.db.execute("DELETE FROM recent WHERE id <= ? - ?", [row, _RECENT])
        self.db.execute("SELECT random()")  # it is not among the changes, and must not affect the next one
        sql = "UPDATE counts SET note = concat_ws(' ', ?, random(), unixepoch('subsec')) WHERE key = ? RETURNING note"
        [(stored,)] = self.db.execute(sql, [note, key])
        return str(stored)

    def break_storage(self) -> None:
        self.db.execute("INSERT OR ROLLBACK INTO tags SELECT tag FROM tags")

    def pop_tag(self) -> int:
        tag = self.dump().tags.pop()
        self.db.execute("DELETE FROM tags WHERE tag = ?", [tag])
        return tag

    def dump(self) -> Contents:
        rows = self.db.execute("SELECT key, count, note FROM counts").fetchall()
        return Contents(
            {key: count for key, count, _ in rows},
            {key: note for key, _, note in rows if note is not None},
            {tag for (tag,) in self.db.execute("SELECT tag FROM tags")},
            [token for (token,) in self.db.execute("SELECT token FROM recent ORDER BY id")],
        )


def _rename_column(db: Database, context: zc.ApplyContext) -> None:
    db.execute(_DOUBLE)
    db.execute("ALTER TABLE bonus RENAME bonus TO extra")
    db.execute("UPDATE bonus SET mark = concat(?, random())", [uuid4().hex])


class Database2(Database1, Bonus, name="shop"):
    COLUMN = "bonus"
    migrations = {"double": f"{_DOUBLE}; CREATE TABLE bonus AS SELECT 0 AS bonus, '' AS mark"}

    def raise_bonus(self) -> int:
        [(bonus,)] = self.db.execute(f"UPDATE bonus SET {self.COLUMN} = {self.COLUMN} + 1 RETURNING {self.COLUMN}")
        return int(bonus)


class BrokenDatabase(Database2, name="shop"):
    migrations = {"broken": f"{_DOUBLE}; DROP TABLE missing"}


class Database3(Database2, name="shop"):
    COLUMN = "extra"
    migrations = {"rename": _rename_column}


class StaleDatabase(Database1, name="shop"):
    pass


class BuggyDatabase(Database2, name="shop"):
    HAS_BUG = True


class Database4(Database3, name="shop"):
    migrations = {"double_after_rollback": _DOUBLE, "rename_after_rollback": _DOUBLE}


# The model


class Model:
    """Follows the logged calls with plain objects, and says what does not fit.

    :param runs: the id, the number of the attempt and the parcel of each run of a task.
    """

    def __init__(self, runs: list[tuple[str, int, str]]) -> None:
        self._runs = [(task, attempt) for task, attempt, _ in runs]
        self._attempts = {(task, parcel) for task, _, parcel in runs}
        self._parcels = dict(self._attempts)
        self._started: dict[str, int] = {}
        """By the id of a task, the last attempt whose start is in the log."""
        self._state = Contents({}, {}, set(), [])
        self._timers: dict[int, int] = {}
        """The earliest time at which each may run."""
        self._alarms: dict[int, float] = {}
        """The same, by the wall clock."""
        self._tasks: set[str] = set()
        self._returned: set[str] = set()
        """The parcels whose tasks have returned a call that has not run yet."""
        self._last_tick: int | None = None
        self._has_tick_failed = False
        self._migrations: list[str] = []
        self._overwritten: set[str] = set()
        """The migrations after which a release without them has written. Theirs would not see those writes."""
        self._bonus = self._last_index = 0

    def __call__(self, entry: Logged, machine: Any) -> str:
        try:
            if entry.call is None:
                self._migrate(entry.migrations)
                _expect("what would lose writes", self._overwritten & machine.definition.migrations.keys(), set())
                if self._last_tick is None:
                    self._start(machine)
            elif entry.call.name == "reward":
                self._reward(entry, machine.definition.migrations)
            elif entry.call.name == "cancel" and machine.definition.cls.HAS_BUG:
                _expect("the error", type(entry.error), zc.CallFailed)
            elif not is_timeout(entry.error):
                getattr(self, f"_{entry.call.name.lstrip('_')}")(entry, **entry.call.arguments)
            else:
                self._time_out(entry.call, machine)
            if entry.call is not None and entry.call.name == "add" and entry.error is None:
                self._overwritten |= set(self._migrations) - machine.definition.migrations.keys()
            if not entry.is_last:
                return ""
            _expect("the state", machine.read(lambda shop: shop.dump()), self._state)
            timers = len(self._timers) + len(self._alarms) + len(self._returned)
            _expect("the number of timers", machine.measure()[0], timers)
            _expect("the tasks", {each.arguments["parcel"] for each in machine.pending_tasks()}, self._tasks)
            _expect("the last run of the schedule", machine.last_runs(), [("_tick", self._last_tick)])
        except AssertionError as error:
            return str(error)
        return ""

    def _start(self, machine: Any) -> None:
        [(_, self._last_tick)] = machine.last_runs()
        _expect("the number of ids of tasks", len(self._parcels), len(self._attempts))
        _expect("the number of parcels", len(set(self._parcels.values())), len(self._attempts))
        _expect("the number of different attempts", len(set(self._runs)), len(self._runs))

    def _time_out(self, call: Any, machine: Any) -> None:
        """Allow a call to be tried again at any time of day. The entry does not say at which it has failed."""
        if call.name == "_alarm":
            self._alarms[call.arguments["key"]] = -math.inf
        elif call.name == "_tick":
            [(_, self._last_tick)], self._has_tick_failed = machine.last_runs(), True

    def _migrate(self, names: str) -> None:
        for name in filter(None, names.split(", ")):
            _expect(f"whether {name} may run", name not in (*self._migrations, "broken"), True)
            self._migrations.append(name)
            self._overwritten.discard(name.removesuffix("_after_rollback"))
            self._state.counts = {key: 2 * count + 1 for key, count in self._state.counts.items()}

    def _add(self, entry: Logged, token: int, key: int, after: float | None, ending: str) -> None:
        state, receipt = self._state, entry.result
        count = state.counts.get(key, 0) + token % 1000
        _expect("whether it has succeeded", entry.error is None, ending == "return")
        if ending == "refuse":
            _expect("the details", getattr(entry.error, "details", None), {"count": count})
        elif ending in ("raise", "exit"):
            _expect("the text", getattr(entry.error, "text", None), str(count))
        elif ending == "return":
            state.counts[key], state.notes[key] = count, receipt.note
            state.tags.add(token % 16)
            state.recent = [*state.recent, token][-_RECENT:]
            _expect("the result", (receipt.count, receipt.recent), (count, state.recent))
            _expect(
                f"whether its index follows {self._last_index}", self._last_index < receipt.index <= entry.index, True
            )
            self._last_index = receipt.index
            if after is not None:
                self._timers[key] = receipt.elapsed_ms + math.ceil(1000 * after)
                self._alarms[key] = receipt.time_ms + math.floor(1000 * after)
            self._tasks.update(_parcels(token, receipt.index))

    def _take(self, entry: Logged, token: int) -> None:
        tags = self._state.tags
        _expect("whether it has a tag", entry.result in tags, bool(tags))
        tags.discard(entry.result)

    def _cancel(self, entry: Logged, token: int, key: int) -> None:
        _expect("the result", entry.result, self._timers.pop(key, None) is not None)

    def _ring(self, entry: Logged, key: int) -> None:
        _expect("whether the timer is due", self._timers.get(key, math.inf) <= entry.elapsed_ms, True)
        count = self._state.counts.get(key, 0) + 1
        is_refused, has_failed = count % 5 == 0, count % 5 != 0 and count % 7 == 0
        _expect("the result", entry.result, None if is_refused or has_failed else count)
        if not has_failed:
            del self._timers[key]
        if entry.error is None:
            self._state.counts[key] = count

    def _alarm(self, entry: Logged, key: int) -> None:
        _expect("whether the alarm is due", self._alarms.pop(key, math.inf) <= entry.result, True)

    def _tick(self, entry: Logged) -> None:
        assert self._last_tick is not None
        periods = (entry.result - self._last_tick) // _PERIOD_MS
        _expect("whether a period has passed", periods > 0 or self._has_tick_failed, True)
        if periods > 0:
            self._last_tick = self._last_tick + _PERIOD_MS if periods == 1 else entry.result
        self._has_tick_failed = False
        self._raise_count(0)

    def _zconsensus_start_task(self, entry: Logged, task: str, key: bytes, failures: int) -> None:
        if entry.error is None:
            _expect("the number of earlier attempts", failures, self._started.get(task_id(key), 0))
            self._started[task_id(key)] = failures + 1

    def _zconsensus_end_task(
        self, entry: Logged, task: str, key: bytes, failures: int, returned: bytes, error: str
    ) -> None:
        _expect("whether the attempt has started", failures < self._started.get(task_id(key), 0), True)
        if error.startswith(("AttemptLost", "LeaderChanged")):
            return
        _expect("whether the attempt has run", (task_id(key), failures + 1) in self._runs, True)
        if (parcel := self._parcels[task_id(key)]) in self._tasks and not error:
            self._tasks.remove(parcel)
            if returned:
                self._returned.add(parcel)

    def _shipped(self, entry: Logged, parcel: str) -> None:
        _expect("whether the call has yet to run", parcel in self._returned, True)
        self._returned.remove(parcel)
        self._raise_count(1)

    def _raise_count(self, key: int) -> None:
        self._state.counts[key] = self._state.counts.get(key, 0) + 1

    def _reward(self, entry: Logged, known: dict[str, Any]) -> None:
        # After a rollback, the second release finds its bonus renamed.
        if not is_timeout(entry.error) and ("rename" in known or "rename" not in self._migrations):
            self._bonus += 1
            _expect("the result", entry.result, self._bonus)


def _expect(what: str, found: object, expected: object) -> None:
    if found != expected:
        raise AssertionError(f"{what} is {found}, and in the model {expected}")


# The scenarios


def _commands(unit: float, random: Random, client: int) -> Any:
    """Return a call. Timers are due within a few times ``unit`` seconds."""
    token, key = random.getrandbits(40), random.randrange(_KEYS)
    after = random.choice((None, None, 0.0, unit * random.random(), unit * random.random()))
    [ending] = random.choices(list(_ENDINGS), list(_ENDINGS.values()))
    calls = {
        Propose(Shop.add(token, key, after, ending), f"add and {ending}"): 10,
        Propose(Shop.take(token), "take"): 2,
        Propose(Shop.cancel(token, key), "cancel"): 2,
        Propose(Bonus.reward(token), "reward"): 2,
        Shop.contents(): 2,
        Shop.count(key): 1,
    }
    return random.choices(list(calls), list(calls.values()))[0]


class Releases(Scenario):
    """Deploys and rollbacks of one kind of class. See ``_FIELDS`` for the order of its releases."""

    def __init__(self, *classes: Any, unit: float = 1.0) -> None:
        super().__init__(
            classes[0],
            upgrade_to=classes[-1],
            commands=lambda random, client: _commands(unit, random, client),
            read=lambda shop: shop.dump(),
            substitutes={"_ship": self._ship},
        )
        self._runs: list[tuple[str, int, str]] = []
        self.versions[1:1] = [Version(each, self.new, "broken" in each.migrations) for each in classes[1:-1]]
        self.has_bugs = True

    def _ship(self, parcel: str) -> zc.Command[None] | None:
        self._runs.append((replicated.current_task().id, replicated.current_task().attempt, parcel))
        ending = choice(["call"] * 6 + ["raise", "raise", "refuse", "nothing"])
        if ending == "raise":
            raise ConnectionError("the carrier is down")
        if ending == "refuse":
            raise zc.DomainError("refused")
        return Shop._shipped(parcel) if ending == "call" else None

    def deploys(self, random: Random) -> list[int]:
        first, stale, second, broken, buggy, third, fourth = range(len(self.versions))
        return random.choice(
            (
                [second, third],
                [second, first, fourth],
                [second, broken, third],
                [broken, second, third],
                [third, second, fourth],
                [third, first],
                [second, broken, second],
                [second, third, second],
                [second, buggy, second],
                [second, buggy, third],
                [buggy, first, fourth],
                [second, stale, second],
            )
        )

    def make_model(self) -> Model:
        return Model(self._runs)

    def for_plan(self, plan: Plan) -> Scenario:
        classes = _FIELDS if plan.seed % 2 else _DATABASES
        return Releases(*classes, unit=plan.knobs.config.election_timeout_min)


_FIELDS = Fields1, StaleFields, Fields2, BrokenFields, BuggyFields, Fields3, Fields4
_DATABASES = Database1, StaleDatabase, Database2, BrokenDatabase, BuggyDatabase, Database3, Database4
scenario = Releases(*_FIELDS)
