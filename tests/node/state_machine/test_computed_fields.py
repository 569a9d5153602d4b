"""A rise without a migration is refused if stored objects would get a default that their constructor replaces."""

from __future__ import annotations

from dataclasses import dataclass, make_dataclass
from typing import Any
from unittest import mock

import attrs
import pydantic
import pytest

import zlayer_consensus as zc
from tests.kits.applications.functions import function_application
from tests.kits.applications.orders import COMPUTING, FIRST, MIGRATING, Order, WithTotal, release, totals
from tests.kits.simulated_nodes.applications import ApplicationTestCase
from tests.kits.simulated_nodes.disasters import back_up_directory, restore
from zlayer_consensus.errors import TypesChanged
from zlayer_consensus.node._state_machine import _rehearsal
from zlayer_consensus.testing import Cluster

REFUSED = (
    r"\.total is new, and stored objects would get its default, but the constructor computes it.*property.*migrate"
)


@attrs.define
class WithAttrs:
    prices: list[int]
    total: int = 0

    def __attrs_post_init__(self) -> None:
        self.total = sum(self.prices)


@attrs.define
class WithConverter:
    prices: list[int]
    total: int = attrs.field(default=0, converter=lambda total: max(total, 1))


class WithValidator(pydantic.BaseModel):
    prices: list[int]
    total: int = 0

    @pydantic.model_validator(mode="after")
    def _add_up(self) -> Any:
        self.total = sum(self.prices)
        return self


class WithPostInit(pydantic.BaseModel):
    prices: list[int]
    total: int = 0

    def model_post_init(self, _context: Any) -> None:
        self.total = sum(self.prices)


class WithAlias(WithPostInit):
    prices: list[int] = pydantic.Field(alias="Prices")


class WithGeneratedAliases(WithValidator):
    model_config = pydantic.ConfigDict(alias_generator=str.upper)


class WithAliasPath(WithPostInit):
    prices: list[int] = pydantic.Field(validation_alias=pydantic.AliasPath("cart", "prices"))


class WithAliasAndInit(pydantic.BaseModel):
    prices: list[int] = pydantic.Field(alias="Prices")
    total: int = 0

    def __init__(self, prices: list[int]) -> None:
        super().__init__(Prices=prices, total=sum(prices))


ALIASED = [WithAlias, WithGeneratedAliases, WithAliasPath, WithAliasAndInit]


def with_constructor(after_init: Any) -> type:
    return make_dataclass("Order", [("prices", list[int]), ("total", int, 0)], namespace={"__post_init__": after_init})


def check(order: Any) -> None:
    assert order.total >= 0


def refuse(order: Any) -> None:
    raise ValueError("it has become stricter")


def change_old_field(order: Any) -> None:
    order.prices.sort()


def deploy(cluster: Cluster[Any, Any, Any], application: zc.Application) -> None:
    for node_id in (1, 2, 3):
        cluster.restart(node_id, application)
    cluster.advance_until(lambda: cluster.node().metrics().applied_version == application.version)


@pytest.mark.parametrize("order", [WithTotal, WithAttrs, WithConverter, WithValidator, WithPostInit, *ALIASED])
def test_computed_field_is_refused_each_time_and_the_old_release_goes_on(order: type) -> None:
    with Cluster(FIRST) as cluster:
        cluster.propose([1, 2])
        cluster.advance(1)
        for _ in range(2):
            with pytest.raises(TypesChanged, match=REFUSED):
                cluster.restart(2, release(order, 2))

        cluster.restart(2, FIRST)
        assert cluster.at(2).read_state(lambda shop: shop.orders) == [Order([1, 2])]


def test_state_is_examined_as_it_is_after_the_log() -> None:
    with Cluster(FIRST, 1) as cluster:
        cluster.propose([])
        cluster.restart(1)
        cluster.propose(3)
        cluster.crash(1)
        with pytest.raises(TypesChanged, match=REFUSED):
            cluster.restart(1, COMPUTING)
        cluster.restart(1, FIRST)


def test_migration_computes_the_field() -> None:
    with Cluster(FIRST) as cluster:
        cluster.propose([1, 2])
        deploy(cluster, MIGRATING)
        cluster.propose([4])
        assert cluster.read_state(totals) == [3, 4]


def test_release_that_keeps_an_earlier_migration_is_examined() -> None:
    with Cluster(FIRST) as cluster:
        cluster.propose([1, 2])
        deploy(cluster, release(Order, 2, previous=FIRST))
        with pytest.raises(TypesChanged, match=REFUSED):
            cluster.restart(1, release(WithTotal, 3, previous=FIRST))


@pytest.mark.parametrize("after_init", [check, refuse, change_old_field])
def test_constructor_that_keeps_the_default_passes_and_does_not_change_the_state(after_init: Any) -> None:
    with Cluster(FIRST) as cluster:
        cluster.propose([2, 1])
        deploy(cluster, release(with_constructor(after_init), 2))
        assert cluster.read_state(lambda shop: [(each.prices, each.total) for each in shop.orders]) == [([2, 1], 0)]


def test_computed_field_passes_if_no_stored_object_would_get_another_value() -> None:
    with Cluster(FIRST) as cluster:
        cluster.propose([])
        deploy(cluster, COMPUTING)
        cluster.propose([1, 2])
        assert cluster.read_state(totals) == [0, 3]


@dataclass(frozen=True)
class Address:
    text: str


@dataclass(frozen=True)
class WithLower:
    text: str
    lower: str = ""

    def __post_init__(self) -> None:
        object.__setattr__(self, "lower", self.text.lower())


@pytest.mark.parametrize(
    ("kind", "make"),
    [
        (lambda each: set[each], lambda each: {each}),
        (lambda each: dict[each, int], lambda each: {each: 1}),
        (lambda each: dict[int, tuple[each | None, ...]], lambda each: {1: (None, each)}),
    ],
)
def test_object_is_found_wherever_it_is_stored(kind: Any, make: Any) -> None:
    def application(address: type, version: int) -> zc.Application:
        def apply(state: list[Any], text: str) -> None:
            state.append(make(address(text)))

        return function_application([], apply, state_type=list[kind(address)], version=version)  # type: ignore[misc]

    with Cluster(application(Address, 1), 1) as cluster:
        cluster.propose("Anna")
        with pytest.raises(TypesChanged, match=r"WithLower\.lower is new"):
            cluster.restart(1, application(WithLower, 2))
        cluster.restart(1, application(Address, 1))


class NotExaminedTests(ApplicationTestCase):
    """The version may have risen already, so the old release could not start either."""

    def test_later_start_of_a_release(self) -> None:
        self.start(FIRST, 1, 2, 3)
        self.restart(1, COMPUTING)
        self.propose([])
        self.propose(3)
        self.cluster.run(1)
        self.assertEqual(self.cluster.result(self.restart(1).read_state(totals)), [0])

    def test_node_that_has_joined_with_the_release(self) -> None:
        leader = self.start(FIRST, 1)
        self.propose([])
        self.propose(3)
        self.restart(2, COMPUTING)
        self.cluster.result(leader.add_learner(2, self.cluster.address(2)))
        self.cluster.run(1)
        self.assertEqual(self.cluster.result(self.restart(2).read_state(totals)), [0])

    def test_log_that_has_the_rise(self) -> None:
        leader = self.start(FIRST, 1)
        self.propose([])
        self.propose(3)
        self.cluster.result(leader.snapshot())
        node = self.restart(1, release(with_constructor(check), 2))
        self.cluster.until(lambda: node.metrics().applied_version == 2)
        with mock.patch.object(_rehearsal, "has_release_started", return_value=False):  # 0.10 has not recorded it
            node = self.restart(1, COMPUTING, kill=True)
        self.assertEqual(self.cluster.result(node.read_state(totals)), [0])

    def test_restored_backup_from_before_the_rise(self) -> None:
        leader = self.start(FIRST, 1)
        self.propose([1, 2])
        self.cluster.result(leader.snapshot())
        self.cluster.power_failure(1)
        restore(self.cluster, back_up_directory(self.cluster.disks[1]), 1, time_ms=0)
        for _ in range(2):
            self.assertEqual(self.cluster.result(self.restart(1, COMPUTING).read_state(totals)), [0])
