"""What a caller in JSON is told about a value that does not fit its field."""

from dataclasses import dataclass
from datetime import date, datetime, time, timedelta
from enum import Enum, Flag

import attrs
import pytest

from zlayer_consensus import ConversionError, declare_raft_types


@dataclass(frozen=True)
class Guest:
    age: int


@dataclass(frozen=True)
class Book:
    start: datetime
    seats: int
    guests: list[Guest]

    def __post_init__(self):
        if self.start.hour < 8 or self.seats < 1 or any(each.age < 18 for each in self.guests):
            raise ValueError("that cannot be booked")


class Room(Enum):
    SMALL = 1
    LARGE = "l"


class Extras(Flag):
    CAKE = 1
    MUSIC = 4


BOOK = {"start": "2027-02-01T09:00:00Z", "seats": 1, "guests": [{"age": 30}]}


def refusal_of(kind, value):
    codec = declare_raft_types(kind).request_codec
    with pytest.raises(ConversionError) as caught:
        codec.encode(codec.from_json(value))
    return str(caught.value)


@pytest.mark.parametrize(
    ("mistake", "text"),
    [
        ({"start": "2027-02-01T09:00Z"}, "request.start: expected datetime, got str"),
        ({"seats": "2"}, "request.seats: expected int, got str"),
        ({"guests": [{"age": None}]}, "request.guests[0].age: expected int, got None"),
    ],
)
def test_field_of_the_wrong_type_is_named_instead_of_the_constructor_that_trips_over_it(mistake, text):
    assert text in refusal_of(Book, {"Book": BOOK | mistake})


def test_constructor_is_named_if_the_types_are_right():
    refusal = refusal_of(Book, {"Book": BOOK | {"seats": 0}})
    assert "the constructor of Book raised ValueError: that cannot be booked" in refusal


def test_constructor_may_convert_a_value_of_another_type():
    @attrs.frozen
    class Add:
        count: int = attrs.field(converter=int)

    assert declare_raft_types(Add).request_codec.from_json({"Add": {"count": "2"}}) == Add(2)


@pytest.mark.parametrize("kind", [datetime, date, time, timedelta, datetime | None])
def test_refusal_of_a_time_has_an_example_that_is_accepted(kind):
    _, example, _ = refusal_of(kind, "soon").split('"')
    assert isinstance(declare_raft_types(kind).request_codec.from_json(example), kind)


@pytest.mark.parametrize(
    ("kind", "value", "advice"),
    [
        (Room, "SMALL", 'in JSON, write one of 1, "l"'),
        (Extras, "CAKE", "in JSON, write the sum of their numbers: CAKE = 1, MUSIC = 4"),
        (Extras, ["CAKE"], "in JSON, write the sum of their numbers: CAKE = 1, MUSIC = 4"),
        (list[bytes], ["hi"], "in JSON, write bytes in base64"),
        (bytes | None, "hi", "in JSON, write bytes in base64"),
        (Book | Guest, BOOK, 'in JSON, wrap it in its name, as in {"Book": {...}}'),
    ],
)
def test_refusal_says_how_to_write_a_type_that_json_lacks(kind, value, advice):
    assert refusal_of(kind, value).endswith(advice)


@pytest.mark.parametrize(
    ("kind", "text", "expected"),
    [
        (datetime, "2027-12-31T23:59:59.999999999Z", "2027-12-31T23:59:59.999999+00:00"),
        (datetime, "2027-12-31T23:59:59.9999995+01:00", "2027-12-31T23:59:59.999999+01:00"),
        (datetime | None, "9999-12-31T23:59:59.9999999", "9999-12-31T23:59:59.999999"),
        (time, "23:59:59.999999999", "23:59:59.999999"),
        (time, "12:00:00.5", "12:00:00.500000"),
    ],
)
def test_digits_beyond_microseconds_are_cut_off_and_not_rounded(kind, text, expected):
    assert declare_raft_types(kind).request_codec.from_json(text).isoformat() == expected
