"""A time comes back as the same moment with the same offset. Only a result or a lookup may have a changing zone."""

from __future__ import annotations

from dataclasses import dataclass, field
from datetime import UTC, datetime, time, timedelta, timezone, tzinfo
from typing import Any, ClassVar
from zoneinfo import ZoneInfo

import pydantic
import pytest

import zlayer_consensus as zc
from zlayer_consensus._encoding.typed import StateCodec
from zlayer_consensus.contrib import replicated
from zlayer_consensus.contrib.replicated.sqlite import ReplicatedDatabase
from zlayer_consensus.errors import CallFailed, ConversionError
from zlayer_consensus.testing import Cluster


class OwnZone(tzinfo):
    def __repr__(self) -> str:
        return "OwnZone()"  # in the names of tests

    def utcoffset(self, _moment: datetime | None) -> timedelta:
        return timedelta(hours=-3, minutes=-30)

    def dst(self, _moment: datetime | None) -> None:
        return None

    def tzname(self, _moment: datetime | None) -> None:
        return None


class OwnMoment(datetime):
    def __str__(self) -> str:
        return "soon"


class OwnDuration(timedelta):
    pass


class Finer(timedelta):
    """Has more digits than its base, as the types of pandas do."""

    def __eq__(self, other: object) -> bool:
        return other is self

    __hash__ = timedelta.__hash__


REPEATED = datetime(2026, 10, 25, 2, 30, tzinfo=ZoneInfo("Europe/Berlin"))
"""Python says that a time in a repeated hour equals no time in another zone."""
MOMENTS = [
    (pydantic.TypeAdapter(datetime).validate_python("2027-01-01T10:00:00Z"), "2027-01-01T10:00:00+00:00"),
    (pydantic.TypeAdapter(datetime).validate_python("2027-01-01T10:00:00.5+05:30"), "2027-01-01T10:00:00.500000+05:30"),
    (REPEATED.replace(month=7), "2026-07-25T02:30:00+02:00"),
    (REPEATED, "2026-10-25T02:30:00+02:00"),
    (REPEATED.replace(fold=1), "2026-10-25T02:30:00+01:00"),
    (datetime(2027, 1, 1, tzinfo=timezone(timedelta(hours=1), "CET"), fold=1), "2027-01-01T00:00:00+01:00"),
    (datetime(2027, 1, 1, tzinfo=OwnZone()), "2027-01-01T00:00:00-03:30"),
    (datetime(2027, 1, 1, tzinfo=ZoneInfo("Etc/GMT-2")), "2027-01-01T00:00:00+02:00"),
    (OwnMoment(2027, 1, 1, tzinfo=UTC), "2027-01-01T00:00:00+00:00"),
]
VALUES = [(value, datetime.fromisoformat(text)) for value, text in MOMENTS]
each_moment = pytest.mark.parametrize(("value", "expected"), VALUES, ids=[text for _, text in MOMENTS])
FIXED = [(value, expected) for value, expected in VALUES if value.tzinfo is not REPEATED.tzinfo]
each_fixed = pytest.mark.parametrize(("value", "expected"), FIXED, ids=str)
each_zoned = pytest.mark.parametrize("value", [REPEATED.replace(month=7), REPEATED, REPEATED.replace(fold=1)], ids=str)
LOST = "would lose its zone, Europe/Berlin"


@dataclass(frozen=True)
class Slot:
    """Its constructor has code, so each encoding is decoded and compared."""

    at: datetime
    lasts: timedelta = timedelta(0)

    def __post_init__(self) -> None:
        assert self.at.tzinfo is not None


Nested = dict[tuple[datetime, int], set[Slot]]


@dataclass
class Calendar(replicated.Replicated):
    given: ClassVar[Any] = None
    """A value that a method makes itself, and that has therefore passed no codec."""
    last: Slot | None = None
    counts: dict[datetime, int] = field(default_factory=dict)
    slots: set[Slot] = field(default_factory=set)
    nested: list[Nested] = field(default_factory=list)

    @replicated.command
    def echo(self, at: datetime, slot: Slot, anything: Any) -> tuple[datetime, Slot, Any]:
        return at, slot, anything

    @replicated.command
    def store(self) -> datetime:
        at: datetime = Calendar.given
        self.last = Slot(at, OwnDuration(days=-1, microseconds=1))
        self.counts[at] = self.counts.get(at, 0) + 1
        self.counts[at] += 1
        self.slots.add(Slot(at))
        self.nested = [{(at, 1): {Slot(at)}}]
        return at

    @replicated.command
    def remove(self) -> None:
        del self.counts[Calendar.given]
        self.slots.remove(Slot(Calendar.given))

    @replicated.command
    def change(self, statement: str) -> None:
        exec(statement, {"self": self, "at": Calendar.given, "Slot": Slot, "Calendar": Calendar, "UTC": UTC})

    @replicated.command
    def return_given(self) -> datetime:
        at: datetime = Calendar.given
        return at

    @replicated.query
    def count(self, at: datetime) -> int:
        return self.counts.get(at, 0)

    @replicated.query
    def everything(self) -> tuple[Slot | None, dict[datetime, int], set[Slot], list[Nested]]:
        return self.last, self.counts, self.slots, self.nested


class Table(ReplicatedDatabase):
    migrations = {"slots": "CREATE TABLE slots (at TEXT, lasts REAL)"}

    @replicated.command
    def store(self) -> tuple[list[Any], Slot]:
        self.db.execute("INSERT INTO slots VALUES (?, ?)", (Calendar.given, OwnDuration(days=-1, microseconds=1)))
        return self.both()

    @replicated.query
    def both(self) -> tuple[list[Any], Slot]:
        sql = "SELECT *, unixepoch(at) FROM slots WHERE at = :at AND lasts < :limit"
        parameters = {"at": Calendar.given, "limit": timedelta(0)}
        return list(self.db.execute(sql, parameters).fetchone()), self.db.execute(sql, parameters).into(Slot).fetchone()


@each_fixed
def test_argument_keeps_its_moment_and_offset(value: datetime, expected: datetime) -> None:
    with Cluster(Calendar, 1) as cluster:
        result = cluster.propose(Calendar.echo(value, Slot(value, OwnDuration(1)), {value: [value]}))
    assert repr(result) == repr((expected, Slot(expected, timedelta(1)), {expected: [expected]}))


@each_fixed
def test_result_field_and_key_keep_moment_and_offset(
    value: datetime, expected: datetime, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Calendar, "given", value)
    with Cluster(Calendar, 1) as cluster:
        assert [repr(cluster.propose(Calendar.store())) for _ in range(2)] == [repr(expected)] * 2
        last, nested = Slot(expected, timedelta(days=-1, microseconds=1)), [{(expected, 1): {Slot(expected)}}]
        assert repr(cluster.query(Calendar.everything())) == repr((last, {expected: 4}, {Slot(expected)}, nested))
        cluster.propose(Calendar.remove())
        assert cluster.query(Calendar.everything())[1:3] == ({}, set())


@each_zoned
def test_argument_with_changing_offsets_is_refused(value: datetime) -> None:
    fixed = value.astimezone(UTC)
    with Cluster(Calendar) as cluster:
        for caller in (*map(cluster.at, (1, 2, 3)), cluster.client()):
            for arguments in ((value, Slot(fixed), 0), (fixed, Slot(value), 0), (fixed, Slot(fixed), {value: 1})):
                with pytest.raises(ConversionError, match=LOST):
                    caller.propose(Calendar.echo(*arguments))
            with pytest.raises(ConversionError, match=LOST):
                caller.query(Calendar.count(value))


@pytest.mark.parametrize(
    "statement",
    [
        "self.last = Slot(at)",
        "self.counts[at] = 1",
        "self.counts.setdefault(at, 1)",
        "self.counts.update({at: 1})",
        "self.counts = {at: 1}",
        "self.slots.add(Slot(at))",
        "self.slots |= {Slot(at)}",
        "self.slots = {Slot(at)}",
        "self.nested.append({(at, 1): set()})",
        "self.nested.append({(at.astimezone(UTC), 1): {Slot(at)}})",
        "self.timers.set(Calendar.echo(at, Slot(at.astimezone(UTC)), 0), after=1)",
    ],
)
def test_changing_offsets_are_refused_when_they_are_stored(statement: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Calendar, "given", REPEATED.replace(month=7))
    with Cluster(Calendar, 1) as cluster:
        with pytest.raises((ConversionError, CallFailed), match=LOST):
            cluster.propose(Calendar.change(statement))
        assert cluster.query(Calendar.everything()) == (None, {}, set(), [])


@each_zoned
def test_result_lookup_and_instant_of_a_timer_may_have_changing_offsets(
    value: datetime, monkeypatch: pytest.MonkeyPatch
) -> None:
    fixed = datetime.fromisoformat(value.isoformat())
    with Cluster(Calendar, 1) as cluster:
        monkeypatch.setattr(Calendar, "given", fixed)
        cluster.propose(Calendar.store())

        monkeypatch.setattr(Calendar, "given", value)
        assert repr(cluster.propose(Calendar.return_given())) == repr(fixed)
        cluster.propose(Calendar.change("assert Slot(at) in self.slots; self.slots.add(Slot(at))"))
        cluster.propose(Calendar.change("self.counts[at] += 1"))
        assert cluster.query(Calendar.count(fixed)) == 3
        cluster.propose(Calendar.change("self.timers.set(Calendar.return_given(), at=at)"))
        cluster.propose(Calendar.remove())
        cluster.propose(Calendar.change("self.counts[at] = 1; del self.counts[at]"))
        assert cluster.query(Calendar.everything())[1:3] == ({}, set())


@each_moment
def test_parameter_of_sql_keeps_its_moment_in_utc(
    value: datetime, expected: datetime, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Calendar, "given", value)
    expected = expected.astimezone(UTC)
    row = [str(expected), -86399.999999, int(expected.timestamp())]
    with Cluster(Table, 1) as cluster:
        for result in (cluster.propose(Table.store()), cluster.query(Table.both())):
            assert repr(result) == repr((row, Slot(expected, timedelta(days=-1, microseconds=1))))


@pytest.mark.parametrize("kind", [Any, tuple[datetime, time, timedelta]])
def test_copy_of_a_response_is_what_another_member_would_decode(kind: Any) -> None:
    codec = zc.declare_raft_types(response=kind).response_codec(None)
    value = (REPEATED, time(1, tzinfo=OwnZone()), OwnDuration(1))
    expected = (datetime.fromisoformat("2026-10-25T02:30+02:00"), time.fromisoformat("01:00-03:30"), timedelta(1))
    assert repr(codec.copy(value)) == repr(codec.decode(codec.encode(value))) == repr(expected)


@pytest.mark.parametrize("kind", [Any, dict[datetime, int]])
def test_result_whose_keys_would_become_equal_is_refused(kind: Any) -> None:
    with pytest.raises(ConversionError, match="twice"):
        zc.declare_raft_types(response=kind).response_codec(None).encode({REPEATED: 1, REPEATED.astimezone(UTC): 2})


@pytest.mark.parametrize("value", [time(1, tzinfo=REPEATED.tzinfo), datetime(2026, 1, 1, fold=1), Finer(1)], ids=repr)
def test_time_that_would_lose_its_meaning_is_refused(value: object) -> None:
    with pytest.raises(ConversionError):
        zc.declare_raft_types().encode_request(value)


@pytest.mark.parametrize("value", [*(value for value, _ in MOMENTS), OwnDuration(1)], ids=repr)
@pytest.mark.parametrize("kind", [Any, list[datetime | timedelta]])
def test_snapshot_of_a_state_machine_refuses_a_time_that_it_would_change(kind: Any, value: object) -> None:
    """A member that has loaded the snapshot would compute with another zone than the others."""
    for state in ([value], [datetime(2026, 1, 1)] * 10_000 + [value]):
        with pytest.raises(ConversionError, match=r"state\[\d+\]"):
            list(StateCodec(kind).chunks(state))
