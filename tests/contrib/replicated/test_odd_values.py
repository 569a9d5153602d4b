"""Tests for refusals and numbers that JSON, CBOR or Python's own conversions make difficult. The nodes are real."""

from __future__ import annotations

import enum
import math
from collections.abc import Iterator
from dataclasses import dataclass, field
from decimal import Decimal
from typing import Any

import attrs
import pytest

import zlayer_consensus as zc
from tests.kits.real_nodes.served_node import served
from tests.kits.web.json_posts import post
from zlayer_consensus import blocking
from zlayer_consensus.contrib import replicated
from zlayer_consensus.contrib.replicated.sqlite import ReplicatedDatabase
from zlayer_consensus.errors import CommandRefused
from zlayer_consensus.testing import Cluster

HUGE = 10**5000


class Card(enum.Enum):
    DEBIT = "debit"


class Rate(enum.Enum):
    REDUCED = Decimal("0.07")
    UNLIMITED = math.inf
    RANGE = (1, 2)
    ONE = 1


@dataclass(frozen=True)
class Declined(zc.DomainError):
    card: Card
    missing: Decimal
    why: str


@attrs.define
class Closed(zc.DomainError):
    days: list[int]


class Odd(zc.DomainError):
    pass


REFUSALS = {
    "dataclass": lambda: Declined(Card.DEBIT, Decimal("1.10"), why="too little"),
    "attrs": lambda: Closed([6, 7]),
    "odd": lambda: Odd(message="a\ud800", details={"card": Card.DEBIT, "most": math.inf, "by": {(1, 2): HUGE}}),
}
IN_JSON = {
    "dataclass": ("Declined", {"card": "debit", "missing": "1.10", "why": "too little"}),
    "attrs": ("Closed", {"days": [6, 7]}),
    "odd": ("Odd", {"card": "debit", "most": "Infinity", "by": {"[1, 2]": hex(HUGE)}}),
}


class Bank(ReplicatedDatabase, refusals=Declined | Closed | Odd):
    @replicated.command
    def refuse(self, how: str, is_checked: bool = False) -> None:
        raise REFUSALS[how]()

    @replicated.query
    def ask(self, how: str) -> None:
        raise REFUSALS[how]()

    @replicated.query
    def show(self, amount: Decimal = Decimal(0), rates: dict[float, float] | None = None, other: Any = None) -> str:
        return repr((amount, rates, other))

    @replicated.query
    def echo(self, rates: list[Rate], prices: dict[Decimal, int] | None = None) -> list[Rate]:
        return rates

    @replicated.command
    def extremes(self) -> tuple[dict[float, float], int]:
        return {math.inf: -math.inf, 0.5: math.nan}, -HUGE

    @replicated.query
    def rows(self, count: int) -> list[tuple[int, ...]]:
        return [(number,) * 6 for number in range(count)]


def check_client(_client: str, command: zc.Command[Any, Bank]) -> None:
    if command.arguments.get("is_checked"):
        raise REFUSALS[command.arguments["how"]]()


@pytest.fixture(scope="module")
def address() -> Iterator[str]:
    with served(zc.Application(Bank, check_client=check_client)) as address:
        with blocking.ApplicationClient(Bank, [address], timeout=60) as client:
            client.query(Bank.show())
        yield address


def check_refusals(caller: Any) -> None:
    for send, make in ((caller.propose, Bank.refuse), (caller.query, Bank.ask)):
        for how in ("dataclass", "attrs"):
            with pytest.raises(zc.DomainError) as raised:
                send(make(how))
            assert repr(raised.value) == repr(REFUSALS[how]())
            assert how != "attrs" or str(raised.value) == "Closed: days=[6, 7]"
        with pytest.raises(Odd) as odd:
            send(make("odd"))
        assert odd.value.details == {"card": "debit", "most": math.inf, "by": {(1, 2): HUGE}}


def test_refusal_arrives_with_its_fields_at_a_node() -> None:
    with Cluster(Bank, 1) as cluster:
        check_refusals(cluster)


def test_frozen_refusal_arrives_from_a_check_and_from_a_read_of_a_database() -> None:
    def check(_bank: Bank, command: zc.Command[Any, Bank], _quota: int) -> None:
        check_client("", command)

    with Cluster(zc.Application(Bank, check_command=check), 1) as cluster:
        with pytest.raises(CommandRefused) as raised:
            cluster.propose(Bank.refuse("dataclass", is_checked=True))
        assert raised.value.reason == "Declined"
        with pytest.raises(Declined):
            cluster.read_state(lambda bank: bank.ask("dataclass"))


def test_refusal_arrives_with_its_fields_at_a_client(address: str) -> None:
    with blocking.ApplicationClient(Bank, [address], timeout=60) as client:
        check_refusals(client)
        with pytest.raises(CommandRefused) as raised:
            client.propose(Bank.refuse("attrs", is_checked=True))
    assert (raised.value.reason, raised.value.details) == IN_JSON["attrs"]


@pytest.mark.parametrize("how", REFUSALS)
def test_refusal_arrives_with_its_fields_in_json(address: str, how: str) -> None:
    for name, more in (("refuse", {}), ("refuse", {"is_checked": True}), ("ask", {})):
        status, error = post(address, f"calls/{name}", {"how": how, **more})
        assert (status, error["code"], error["attributes"]) == (409, *IN_JSON[how])


def test_number_in_json_keeps_its_digits_for_a_decimal_and_is_a_float_elsewhere(address: str) -> None:
    body = '{"amount": 12345678901234567.890, "rates": {"0.5": 0.1, "Infinity": "-Infinity"}, "other": {"a": [0.1]}}'
    shown = "(Decimal('12345678901234567.890'), {0.5: 0.1, inf: -inf}, {'a': [0.1]})"
    assert post(address, "calls/show", body) == (200, {"result": shown})


def test_result_that_is_no_number_of_json_is_text(address: str) -> None:
    result = [{"Infinity": "-Infinity", "0.5": "NaN"}, hex(-HUGE)]
    assert post(address, "calls/extremes") == (200, {"result": result})


def test_enum_is_the_json_of_its_value_in_both_directions(address: str) -> None:
    rates = ["0.07", "Infinity", [1, 2], 1]
    assert post(address, "calls/echo", {"rates": rates}) == (200, {"result": rates})
    for wrong in (True, 1.0, "1", [1]):
        assert post(address, "calls/echo", {"rates": [wrong]})[0] == 400


def test_key_in_json_that_has_no_hash_is_refused(address: str) -> None:
    status, error = post(address, "calls/echo", {"rates": [], "prices": {"sNaN": 1}})
    assert (status, error["code"]) == (400, zc.ConversionError.code)


@pytest.mark.parametrize(
    "body",
    [
        '{"amount": "\\ud800"}',
        '{"rates": {"\\ud800": 1}}',
        '{"other": "\\ud800"}',
        '{"other": 1e999}',
        '{"amount": 1e99999999999999999999}',
        f'{{"amount": {"1" * 5000}}}',
    ],
    ids=lambda body: body[:22],
)
def test_argument_in_json_that_python_cannot_convert_is_refused(address: str, body: str) -> None:
    status, error = post(address, "calls/show", body)
    assert (status, error["code"]) == (400, zc.ConversionError.code)


def test_large_result_that_a_client_can_get_is_also_sent_in_json(address: str) -> None:
    status, body = post(address, "calls/rows", {"count": 10_000})
    assert (status, len(body.get("result", ()))) == (200, 10_000)


@dataclass
class Numbers(replicated.Replicated):
    cards: dict[int, Card] = field(default_factory=dict)

    @replicated.command
    def put(self, number: int, cards: dict[int, Card]) -> None:
        self.cards[number] = cards.get(number, "none")  # type: ignore[arg-type]

    @replicated.command
    def later(self, seconds: int) -> None:
        self.timers.set(Numbers.later(0), after=seconds)


def test_integer_with_more_digits_than_python_prints_is_named_in_errors() -> None:
    wrong: Any = {HUGE: HUGE}
    assert len(repr(Numbers.put(HUGE, wrong))) < 200
    with Cluster(Numbers, 1) as cluster:
        with pytest.raises(zc.ConversionError, match=r"the argument cards\[0x"):
            cluster.propose(Numbers.put(1, wrong))
        with pytest.raises(zc.CallFailed, match=r"ConversionError: .* cards\[0x"):
            cluster.propose(Numbers.put(HUGE, {}))
        with pytest.raises(zc.DomainError, match="after must be"):
            cluster.propose(Numbers.later(HUGE))
