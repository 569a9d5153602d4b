"""A command becomes the JSON that proposes exactly that command, or else a reason."""

import datetime as dt
import enum
import json
import math
from collections import Counter, deque
from dataclasses import dataclass, make_dataclass
from decimal import Decimal
from ipaddress import IPv4Address
from pathlib import Path
from typing import Any, Literal, NamedTuple
from uuid import UUID, uuid4

import attrs
from pydantic import BaseModel, Field, field_validator
from twisted.trial.unittest import SynchronousTestCase

from tests.kits.applications.stock_orders import Card, Cash, Line, Size
from zlayer_consensus import declare_raft_types
from zlayer_consensus._encoding.json import EXACT_NUMBERS, parse_json
from zlayer_consensus._encoding.json_commands import JsonCommands, NoJson


class Mode(enum.Flag):
    READ = 1
    WRITE = 2


class Point(NamedTuple):
    x: int
    y: int


@attrs.frozen
class Label:
    text: str = "none"


class Login(BaseModel):
    user: str = Field(alias="userName")
    password: str = Field(exclude=True)


class Patch(BaseModel):
    name: str | None = None
    age: int = 0


class Stamped(BaseModel):
    id: UUID = Field(default_factory=uuid4)


class Doubled(BaseModel):
    number: int

    @field_validator("number")
    @classmethod
    def double(cls, number: int) -> int:
        return 2 * number


@dataclass
class Other:
    pass


LOGIN = Login(userName="anna", password="secret")
EXACT = [
    (list[Line], [Line("pear", Size.SMALL)]),
    (Size, Size.LARGE),
    (Mode, Mode.READ | Mode.WRITE),
    (Literal["a", 1], 1),
    (bytes, b"\xff\x00"),
    (Card | Cash | None, Card(b"abcd")),
    (Card | Cash | int, Cash(Decimal("1.10"))),
    (Line | None, None),
    (dt.timedelta, dt.timedelta(hours=1, microseconds=1)),
    (dt.datetime, dt.datetime(2027, 1, 1, tzinfo=dt.timezone(dt.timedelta(hours=2)))),
    (dt.date, dt.date(2027, 1, 1)),
    (UUID, UUID(int=1)),
    (Path, Path("/a")),
    (float, math.inf),
    (float, 1.0),
    (int, 1 << 100),
    (dict[int, bytes], {2: b"a", 1: b"b"}),
    (dict[Point, Size], {Point(1, 2): Size.SMALL}),
    (tuple[int, Size], (1, Size.SMALL)),
    (frozenset[str], frozenset("abc")),
    (Counter[str], Counter("aab")),
    (deque[int], deque([1])),
    (Label, Label()),
    (Any, {"a": [1, 1.0, None, True]}),
    (Login, LOGIN),
    (dict[str, tuple[Login | None, list[Login | Patch]]], {"a": (LOGIN, [LOGIN])}),
    (Patch, Patch(name=None)),
    (Stamped, Stamped(id=UUID(int=1))),
]
INEXACT = [
    (Any, b"abcd", "command.value: bytes would come back as str"),
    (Any, (1, 2), "tuple would come back as list"),
    (Any, {1: 2}, "1 would not come back"),
    (str | bytes, b"abcd", "bytes would come back as str"),
    (deque[int], deque([1], 5), "maximum length"),
    (int, 10**50, "more than 40 digits"),
    (list[int], [0] * 17_000, "more than 16384 values"),
    (IPv4Address, IPv4Address(1), "has a conversion"),
    (Doubled, Doubled(number=1), "command.value.number"),
    (Stamped, Stamped(), "fields that count as set"),
]


def as_logged(kind: Any, value: object) -> tuple[Any, Any]:
    """Return the types for a command with one field, and that command as a replay decodes it."""
    put = make_dataclass("Put", [("value", kind)])
    types = declare_raft_types(put | Other, client_commands=put, conversions={IPv4Address: (str, IPv4Address)})
    return types, types.decode_request(types.encode_request(put(value)))


class BodyTests(SynchronousTestCase):
    def test_body_becomes_the_same_command(self) -> None:
        for kind, value in EXACT:
            types, command = as_logged(kind, value)
            data = json.dumps({"Put": JsonCommands(types).body_of(command)}).encode()
            again = types.client_command_codec.from_json(parse_json(data, EXACT_NUMBERS))
            self.assertEqual((again.value, type(again.value)), (value, type(value)))

    def test_body_has_excluded_fields_and_defaults_but_no_field_that_a_model_has_left_unset(self) -> None:
        for value, expected in [
            (LOGIN, {"user": "anna", "password": "secret"}),
            (Label(), {"text": "none"}),
            (Patch(name=None), {"name": None}),
        ]:
            types, command = as_logged(type(value), value)
            self.assertEqual(JsonCommands(types).body_of(command), {"value": expected})

    def test_command_that_would_change_or_be_refused_gets_the_reason(self) -> None:
        for kind, value, reason in INEXACT:
            types, command = as_logged(kind, value)
            error = self.assertRaises(NoJson, JsonCommands(types).body_of, command)
            self.assertRegex(str(error), f"^it has no exact JSON: .*{reason}")

    def test_command_that_clients_may_not_send_has_no_body(self) -> None:
        for declared in (None, Card):
            commands = JsonCommands(declare_raft_types(Card | Other, client_commands=declared))
            self.assertIn("client_commands", str(self.assertRaises(NoJson, commands.body_of, Other())))

    def test_plain_command_has_a_body_only_if_it_is_a_name_with_arguments(self) -> None:
        commands = JsonCommands(declare_raft_types(client_commands=Any))
        self.assertEqual(commands.body_of({"put": {"key": "a"}}), {"key": "a"})
        for command in ("put", {"put": 1}, {"put": {}, "get": {}}, {"put": {"key": b"a"}}):
            self.assertRaises(NoJson, commands.body_of, command)
