"""Values that would reach ``apply`` in another form, or not at all, are refused before they are in the log."""

from __future__ import annotations

import json
from collections.abc import Iterator
from dataclasses import MISSING, dataclass, field
from decimal import Decimal
from io import BytesIO
from pathlib import Path
from typing import Any

import pytest
import treq
from treq.client import HTTPClient
from twisted.internet.task import Cooperator
from twisted.web.client import FileBodyProducer

import zlayer_consensus as zc
from zlayer_consensus.errors import ResultUnavailable
from zlayer_consensus.testing import Cluster

NOT_A_VALUE: Any = MISSING


class Money:
    def __init__(self, amount: Decimal) -> None:
        self.amount = amount

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Money) and self.amount == other.amount

    def __hash__(self) -> int:
        return hash(self.amount)


@dataclass(frozen=True)
class Pay(zc.Command[Money]):
    receipt: Path
    price: Money | None = None


@dataclass(frozen=True)
class Covers(zc.Query[bool]):
    price: Money


@dataclass(frozen=True)
class Spoil(zc.Command[Pay]):
    """Returns a result with a field that has no value."""


@dataclass
class Till:
    total: Decimal = Decimal(0)
    receipts: list[Path] = field(default_factory=list)


def apply(till: Till, command: Pay | Spoil) -> object:
    if isinstance(command, Spoil):
        return Pay(NOT_A_VALUE)
    if command.price is not None:
        till.total += command.price.amount
    till.receipts.append(command.receipt)
    return Money(till.total)


TYPES = zc.declare_raft_types(
    Pay | Spoil,
    client_commands=Pay | Spoil,
    client_queries=Covers,
    conversions={Money: (lambda money: money.amount, Money)},
)
APPLICATION = zc.Application(
    lambda: zc.FunctionStateMachine(Till(), apply),
    types=TYPES,
    query=lambda till, query: till.total >= query.price.amount,
)


@pytest.fixture
def cluster() -> Iterator[Cluster[Any, Any, Any]]:
    with Cluster(APPLICATION) as cluster:
        yield cluster


def call_in_json(cluster: Cluster[Any, Any, Any], node_id: int, name: str, **arguments: object) -> Any:
    client: Any = HTTPClient(cluster._client_arguments(None)[0].agent())
    cooperator = Cooperator(scheduler=lambda work: cluster.clock.callLater(0, work))
    body = FileBodyProducer(BytesIO(json.dumps(arguments).encode()), cooperator)
    url = f"http://node{node_id}:8000/v1/calls/{name}"
    posting = client.post(url, data=body, headers={"content-type": "application/json"})
    return cluster.wait(posting.addCallback(treq.json_content))


def test_type_with_a_conversion_is_refused_in_json_at_every_member(cluster: Cluster[Any, Any, Any]) -> None:
    """The conversion would get the text of JSON, and ``apply`` would stop the members when it adds that."""
    for node_id in (1, 2, 3):
        refusal = call_in_json(cluster, node_id, "Pay", receipt="a", price="1.10")
        assert "price: Money has a conversion, and so cannot be given in JSON" in str(refusal)
        assert "cannot be given in JSON" in str(call_in_json(cluster, node_id, "Covers", price="1.10"))

    assert cluster.read_state(lambda till: till) == Till()


def test_json_may_give_a_path_or_none_and_gets_converted_results(
    cluster: Cluster[Any, Any, Any],
) -> None:
    cluster.client().propose(Pay(Path("a"), Money(Decimal("1.10"))))

    assert call_in_json(cluster, 1, "Pay", receipt="b") == {"result": "1.10"}
    assert call_in_json(cluster, 1, "Pay", receipt="c", price=None) == {"result": "1.10"}
    assert cluster.read_state(lambda till: till.receipts) == [Path("a"), Path("b"), Path("c")]


def test_missing_in_a_field_is_refused_at_every_member_and_at_a_client(cluster: Cluster[Any, Any, Any]) -> None:
    callers: list[Any] = [cluster.at(1), cluster.at(2), cluster.at(3), cluster.client()]
    for caller in callers:
        with pytest.raises(zc.ConversionError, match=r"receipt: .*_MISSING_TYPE"):
            caller.propose(Pay(NOT_A_VALUE))

    assert cluster.read_state(lambda till: till) == Till()


def test_missing_in_a_field_of_a_result_is_a_wrong_type(cluster: Cluster[Any, Any, Any]) -> None:
    with pytest.raises(ResultUnavailable, match="_MISSING_TYPE"):
        cluster.propose(Spoil())
