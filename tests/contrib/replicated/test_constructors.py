"""A constructor checks the arguments of a call, and an item before it is stored. Reading never runs one."""

from collections.abc import Callable
from dataclasses import dataclass, field, make_dataclass
from typing import Any

import pytest

import zlayer_consensus as zc
from tests.kits.simulated_nodes.json_calls import send_json
from zlayer_consensus._access.rights import ANYBODY
from zlayer_consensus.contrib import replicated
from zlayer_consensus.daemon._api._clients._application import ApplicationCalls
from zlayer_consensus.errors import CallFailed, MemberUnfit, UnknownCall
from zlayer_consensus.node._application._application import as_application
from zlayer_consensus.testing import Cluster

NEGATIVE = "the constructor of Account raised ValueError: -[0-9]+ is negative"


def accept_anything(account: Any) -> None:
    pass


def refuse_debts(account: Any) -> None:
    if account.cents < 0:
        raise ValueError(f"{account.cents} is negative")


def drop_the_sign(account: Any) -> None:
    account.cents = abs(account.cents)


def release(after_init: Callable[[Any], None], own_migrations: dict[str, Any] | None = None) -> tuple[Any, Any]:
    """Return a class, and that of its items, which has ``after_init`` as its constructor."""
    Account: Any = make_dataclass("Account", [("cents", int)], namespace={"__post_init__": after_init})

    @dataclass
    class Bank(replicated.Replicated):
        by_name: dict[str, Account] = field(default_factory=dict)
        in_order: list[Account] = field(default_factory=list)
        latest: Account | None = None
        migrations = own_migrations or {}

        def _all(self) -> list[Any]:
            return [*self.by_name.values(), *self.in_order, self.latest]

        @replicated.command
        def open(self, account: Account) -> None:
            self.by_name["ann"] = Account(account.cents)
            self.in_order.append(Account(account.cents))
            self.latest = Account(account.cents)

        @replicated.command
        def open_later(self, account: Account) -> None:
            self.timers.set(Bank._note(account), after=60)

        @replicated.command
        def _note(self, account: Account) -> None:
            self.latest = Account(abs(account.cents))

        @replicated.command
        def add(self, position: int, cents: int) -> None:
            self._all()[position].cents += cents

        @replicated.command
        def audit(self) -> list[int]:
            self.in_order.sort(key=lambda account: account.cents)
            return [each.cents for each in self._all()]

        @replicated.query
        def cents_of(self, account: Account) -> int:
            return int(account.cents)

    return Bank, Account


@pytest.mark.parametrize("position", [0, 1, 2], ids=["in a dict", "in a list", "in a field"])
@pytest.mark.parametrize(
    ("after_init", "problem"), [(refuse_debts, NEGATIVE), (drop_the_sign, "would change cents from -4 to 4")]
)
def test_command_fails_if_a_constructor_objects_to_an_item_that_it_has_changed(
    position: int, after_init: Any, problem: str
) -> None:
    bank, account = release(after_init)
    with Cluster(bank, 1) as cluster:
        cluster.propose(bank.open(account(1)))
        with pytest.raises(CallFailed, match=problem):
            cluster.propose(bank.add(position, -5))
        assert cluster.propose(bank.audit()) == [1, 1, 1]


@pytest.mark.parametrize("after_init", [refuse_debts, drop_the_sign])
def test_items_of_an_older_constructor_can_be_read_and_corrected(after_init: Any) -> None:
    old, account = release(accept_anything)
    new, _ = release(after_init)
    with Cluster(old, 1) as cluster:
        cluster.propose(old.open(account(-5)))
        cluster.restart(1, new)
        assert cluster.propose(new.audit()) == [-5, -5, -5]

        with pytest.raises(CallFailed, match="the constructor of Account"):
            cluster.propose(new.add(0, 1))
        cluster.propose(new.add(0, 6))
        assert cluster.propose(new.audit()) == [1, -5, -5]


def test_migration_has_to_make_the_items_that_a_new_constructor_accepts() -> None:
    def clear_debts(data: Any) -> None:
        for each in [*data["by_name"].values(), *data["in_order"], data["latest"]]:
            each["cents"] = 0

    old, account = release(accept_anything)
    with Cluster(old, 1) as cluster:
        cluster.propose(old.open(account(-5)))
        with pytest.raises(MemberUnfit, match="would change cents from -5 to 5"):
            cluster.restart(1, release(drop_the_sign, {"nothing": lambda data: None})[0])

        new, _ = release(drop_the_sign, {"clear": clear_debts})
        cluster.restart(1, new)
        assert cluster.propose(new.audit()) == [0, 0, 0]


def test_stored_timer_is_not_checked_again() -> None:
    old, account = release(accept_anything)
    new, _ = release(refuse_debts)
    with Cluster(old, 1) as cluster:
        cluster.propose(old.open_later(account(-5)))
        cluster.restart(1, new)
        cluster.skip(61)
        assert cluster.propose(new.audit()) == [5]


def test_calls_of_a_client_that_lacks_the_constructor_fail() -> None:
    lax, account = release(accept_anything)
    client: Any
    with Cluster(release(refuse_debts)[0], 1) as cluster, cluster.client(lax) as client:
        with pytest.raises(UnknownCall, match=NEGATIVE):
            client.propose(lax.open_later(account(-5)))
        with pytest.raises(UnknownCall, match=NEGATIVE):
            client.query(lax.cents_of(account(-5)))


def test_query_is_checked_although_its_encoding_hides_the_method() -> None:
    lax, account = release(accept_anything)
    strict = as_application(release(refuse_debts)[0])
    usual = as_application(lax).types.client_query_codec.encode(lax.cents_of(account(-5)))
    with Cluster(strict, 1) as cluster, pytest.raises(zc.ConversionError, match=NEGATIVE):
        cluster.wait(ApplicationCalls(cluster.node(), strict).query(ANYBODY, b"\xb8\x01" + usual[1:], timeout=5))


def test_argument_in_json_is_built_by_its_constructor() -> None:
    with Cluster(release(drop_the_sign)[0], 1) as cluster:
        assert send_json(cluster, {"cents_of": {"account": {"cents": -5}}}, is_query=True) == 5


def test_leader_checks_the_command_of_a_follower_with_an_older_constructor() -> None:
    lax, account = release(accept_anything)
    strict, _ = release(refuse_debts)
    with Cluster(lax) as cluster:
        cluster.restart(1, strict)
        cluster.restart(2, strict)
        cluster.advance_until(lambda: cluster.wait_for_leader() != 3)
        with pytest.raises(UnknownCall, match=NEGATIVE):
            cluster.at(3).propose(lax.open_later(account(-5)))


def test_leader_checks_a_forwarded_query() -> None:
    lax, account = release(accept_anything)
    forwarded = as_application(lax).types.encode_query(lax.cents_of(account(-5)))
    with pytest.raises(UnknownCall, match=NEGATIVE):
        as_application(release(refuse_debts)[0]).types.decode_query(forwarded)


def test_item_with_a_field_without_init_is_refused_at_the_declaration() -> None:
    item: Any = make_dataclass("Item", [("total", int, field(init=False, default=0))])
    fields: Any = [("items", list[item], field(default_factory=list))]
    with pytest.raises(TypeError, match=r"Item\.total has init=False.*make it a @property"):
        Cluster(make_dataclass("Shop", fields, bases=(replicated.Replicated,)))


def test_key_that_is_compared_by_identity_is_refused_at_the_declaration() -> None:
    key: Any = make_dataclass("Key", [("name", str)], frozen=True, eq=False)
    fields: Any = [("items", dict[key, int], field(default_factory=dict))]
    with pytest.raises(TypeError, match="must not be compared by identity"):
        Cluster(make_dataclass("Shop", fields, bases=(replicated.Replicated,)))
