"""A declared refusal arrives as itself on every route, and one that could not is refused at its declaration."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from ipaddress import IPv4Address
from typing import Any, Self

import attrs
import pytest

import zlayer_consensus as zc
from tests.kits.applications.refusals import (
    DECLARED,
    ERRORS,
    Closed,
    Offer,
    Orders,
    OwnConstructor,
    Seat,
    SoldOut,
    with_field,
)
from tests.kits.real_nodes.served_node import served
from zlayer_consensus import aio, blocking
from zlayer_consensus.errors import CommandRefused
from zlayer_consensus.testing import Cluster


def refusal_of(call: Callable[[], object]) -> zc.DomainError:
    with pytest.raises(zc.DomainError) as caught:
        call()
    return caught.value


def refusals_on_every_route(cluster: Cluster[Any, Any, Any], command: Any, query: Any) -> Iterator[zc.DomainError]:
    """Yield the errors at each node and at a client, and that of a reply which a session has kept."""
    for caller in (*map(cluster.at, (1, 2, 3)), cluster.client()):
        yield refusal_of(partial(caller.propose, command))
        yield refusal_of(partial(caller.query, query))
        yield refusal_of(partial(caller.wait_until, query))

    node = cluster.node(cluster.wait_for_leader() % 3 + 1)
    session = cluster.wait(node.register_session())
    for _ in range(2):
        yield refusal_of(lambda: cluster.wait(node.propose(command, session=session, sequence=1)))


def assert_is_like(error: zc.DomainError, original: zc.DomainError) -> None:
    assert type(error) is type(original)
    assert repr(error) == repr(original)
    assert (error.reason, error.message, error.details) == (original.reason, original.message, original.details)
    assert str(error) == original.message
    assert getattr(error, "hint", None) == getattr(original, "hint", None)


def notes_of(error: BaseException) -> list[str]:
    return getattr(error, "__notes__", [])


class InheritedConstructor(OwnConstructor):
    pass


class OwnNew(zc.DomainError):
    def __new__(cls, item: str) -> Self:
        return super().__new__(cls, item)


@dataclass
class OwnReason(zc.DomainError):
    item: str
    reason = "sold_out"


class OnlyReason(zc.DomainError):
    reason = "sold_out"


class InheritedReason(OnlyReason):
    pass


@dataclass
class OwnDetails(zc.DomainError):
    item: str
    details = {"shop": 1}


class RefusalCases:
    application: Any
    buy: Any
    ask: Any
    """They make the command and the query that raise the refusal with a name in ``ERRORS``."""

    def declare(self, refusals: Any) -> None:
        """Make an application with these refusals."""
        raise NotImplementedError

    @pytest.mark.slow
    def test_declared_refusal_has_its_class_and_attributes_on_every_route(self) -> None:
        with Cluster(self.application) as cluster:
            for how in DECLARED:
                for error in refusals_on_every_route(cluster, self.buy(how), self.ask(how)):
                    assert_is_like(error, ERRORS[how]())

    def test_refusal_without_a_class_needs_no_declaration(self) -> None:
        with Cluster(self.application) as cluster:
            for error in refusals_on_every_route(cluster, self.buy("plain"), self.ask("plain")):
                assert_is_like(error, ERRORS["plain"]())
                assert notes_of(error) == []

    def test_refusal_with_the_reason_call_failed_is_not_taken_for_a_bug(self) -> None:
        with Cluster(self.application) as cluster:
            for error in refusals_on_every_route(cluster, self.buy("telephone"), self.ask("telephone")):
                assert_is_like(error, ERRORS["telephone"]())

    @pytest.mark.slow
    def test_blocking_and_asyncio_clients_get_a_declared_class(self) -> None:
        async def with_asyncio(address: str, how: str) -> list[Any]:
            async with aio.ApplicationClient(self.application, [address], timeout=60) as client:
                return [
                    *await asyncio.gather(
                        client.propose(self.buy(how)), client.query(self.ask(how)), return_exceptions=True
                    )
                ]

        def at_both(address: str, how: str) -> list[Any]:
            with blocking.ApplicationClient(self.application, [address], timeout=60) as client:
                errors = [
                    refusal_of(partial(client.propose, self.buy(how))),
                    refusal_of(partial(client.query, self.ask(how))),
                ]
            return errors + asyncio.run(with_asyncio(address, how))

        with served(self.application) as address:
            for error in at_both(address, "inherited"):
                assert_is_like(error, ERRORS["inherited"]())
            for error in at_both(address, "derived"):
                assert (type(error), error.reason) == (zc.DomainError, "ClosedToday")

    @pytest.mark.parametrize(
        ("refusals", "text"),
        [
            (OwnConstructor, "OwnConstructor has its own __init__.* make the class a @dataclass"),
            (InheritedConstructor, "InheritedConstructor has its own __init__"),
            (OwnNew, "OwnNew has its own __new__"),
            (Closed | Orders.Closed, r"refusals.Closed and \S+Orders.Closed have the same name"),
            (with_field(list[IPv4Address]), "Odd.value: IPv4Address has no conversion"),
            (with_field(frozenset[Offer]), "cannot be an item of a set"),
            (with_field(list[dict[tuple[int, Seat], int]]), "or the key of a dict"),
            (with_field(int, "code"), "Odd.code: every DomainError has this attribute"),
            (with_field(str, "advice"), "Odd.advice: every DomainError has this attribute"),
            (with_field(str, "reason"), "Odd.reason: every DomainError has this attribute"),
            (with_field(dict[str, int], "details"), "Odd.details: every DomainError has this attribute"),
            (attrs.make_class("Odd", ["args"], (zc.DomainError,)), "Odd.args: every DomainError has this attribute"),
            (with_field(str | None, "message"), "Odd.message is the message of the refusal"),
            (OwnReason, "OwnReason has the class attribute reason"),
            (OnlyReason, "OnlyReason has the class attribute reason"),
            (InheritedReason, "InheritedReason has the class attribute reason"),
            (OwnDetails, "OwnDetails has the class attribute details"),
            (with_field("Missing"), "Odd has no conversion: name 'Missing' is not defined"),
            ([Closed, SoldOut], r"as in refusals=SoldOut \| Closed, not a list"),
            (Closed | KeyError, "not KeyError"),
            (zc.DomainError, "not DomainError"),
            (CommandRefused, "not CommandRefused"),
        ],
    )
    def test_refusal_that_could_not_arrive_is_refused_at_its_declaration(self, refusals: Any, text: str) -> None:
        with pytest.raises(TypeError, match=text):
            self.declare(refusals)
