"""A subclass of ``DomainError`` arrives as itself if it is declared, and otherwise as a plain error, with a warning."""

from __future__ import annotations

import copy
import math
import pickle
import tracemalloc
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, field, make_dataclass
from decimal import Decimal
from http import HTTPStatus
from ipaddress import IPv4Address
from types import new_class
from typing import Any
from unittest.mock import ANY

import attrs
import pytest
from treq.testing import StubTreq
from twisted.internet.defer import Deferred
from twisted.web.resource import Resource

import zlayer_consensus as zc
from tests.kits.applications.refusals import (
    DECLARED,
    ERRORS,
    FAULTY,
    OFFERS,
    SHOP,
    Ask,
    Buy,
    BuyEach,
    Closed,
    Explained,
    Late,
    Offer,
    Orders,
    Replaced,
    Seat,
    Size,
    SoldOut,
    TooMany,
    shop,
    with_field,
)
from tests.kits.cases import refusals as cases
from tests.kits.cases.refusals import assert_is_like, notes_of, refusal_of, refusals_on_every_route
from tests.kits.real_nodes.served_node import served
from tests.kits.refusal_warnings import refusal_warnings
from tests.kits.web.json_posts import post
from zlayer_consensus import blocking
from zlayer_consensus._encoding.cbor import FEW_ITEMS, MAX_RESPONSE_BYTES
from zlayer_consensus._encoding.refusals import REFUSAL, parts_of
from zlayer_consensus.errors import CommandRefused
from zlayer_consensus.testing import Cluster


class TestStateMachine(cases.RefusalCases):
    application = SHOP
    buy = Buy
    ask = Ask

    def declare(self, refusals: Any) -> None:
        shop(refusals)


@pytest.mark.parametrize("how", DECLARED)
def test_declared_refusal_arrives_through_a_follower(how: str) -> None:
    with Cluster(SHOP) as cluster:
        follower = cluster.at(cluster.wait_for_leader() % 3 + 1)
        assert_is_like(refusal_of(lambda: follower.propose(Buy(how))), ERRORS[how]())


@pytest.mark.parametrize(
    ("how", "reason", "message", "details"),
    [
        ("message", "Closed", "we open at nine", {}),
        ("dataclass", "SoldOut", "pear is sold out", {"item": "pear"}),
        ("inherited", "Replaced", "pear is sold out", {"item": "pear", "offers": OFFERS}),
        ("attrs", "TooMany", "TooMany: _most=24", {"_most": 24}),
        ("message field", "Late", "two days late", {"days": 2}),
        ("post_init", "Explained", "there is no pear", {"item": "pear"}),
        ("two texts", "Closed", "closed: we open at nine", {}),
        ("constructor", "OwnConstructor", "no pear is left", {}),
    ],
)
def test_refusal_has_its_reason_message_and_details_where_it_is_made(
    how: str, reason: str, message: str, details: dict[str, Any]
) -> None:
    error = ERRORS[how]()
    assert error.attributes() == {"reason": reason, "message": message, "details": details}
    assert not hasattr(error, "misspelled")


def test_text_of_a_refusal_that_apply_may_store_is_that_of_any_exception() -> None:
    assert str(with_field(str)("pear")) == "pear"
    assert str(TooMany(2)) == "24"


def test_refusal_without_arguments_has_its_message_as_its_text() -> None:
    assert str(Late(days=2)) == "it is late"
    assert str(with_field(str)(value="pear")) == "Odd: value=pear"


def test_one_word_that_a_constructor_passes_to_its_base_is_the_message() -> None:
    class Gone(zc.DomainError):
        def __init__(self) -> None:
            super().__init__("sold_out")

    assert (Gone().reason, Gone().message) == ("Gone", "sold_out")


def test_apply_can_read_the_reason_of_a_refusal_that_it_catches() -> None:
    def note_reason(reasons: list[str], how: str) -> list[str]:
        try:
            raise ERRORS[how]()
        except zc.DomainError as error:
            reasons.append(error.reason)
        return reasons

    with Cluster(zc.Application(lambda: zc.FunctionStateMachine([], note_reason))) as cluster:
        assert cluster.propose("dataclass") == ["SoldOut"]


@pytest.mark.parametrize("how", FAULTY)
def test_faulty_refusal_fails_the_cluster_once_and_each_node_logs_it_once(how: str) -> None:
    with refusal_warnings() as warnings, Cluster(SHOP) as cluster:
        with pytest.raises(AssertionError) as failed:
            cluster.propose(Buy(how))
        refusal_of(lambda: cluster.propose(Buy(how)))
        refusal_of(lambda: cluster.query(Ask(how)))
        cluster.advance(1)
        assert cluster.propose(BuyEach(["fig"])) == [3]

    assert FAULTY[how] in str(failed.value)
    assert sorted(node_id for node_id, _ in warnings) == [1, 2, 3]
    assert all(FAULTY[how] in text for _, text in warnings)


@pytest.mark.parametrize("how", ["derived", "wrong type", "two texts"])
def test_faulty_refusal_of_a_query_is_logged_by_the_node_that_answers(how: str) -> None:
    with refusal_warnings() as warnings, Cluster(SHOP) as cluster:
        follower = cluster.wait_for_leader() % 3 + 1
        with pytest.raises(AssertionError) as failed:
            cluster.at(follower).query(Ask(how), stale=True)
    assert FAULTY[how] in str(failed.value)
    assert [node_id for node_id, _ in warnings] == [follower]


@pytest.mark.parametrize(
    ("how", "reason", "details"),
    [
        ("derived", "ClosedToday", {}),
        ("wrong type", "SoldOut", {"item": 7, "not sent": FAULTY["wrong type"]}),
        ("attribute", "SoldOut", {"item": "pear", "not sent": ANY}),
        ("attribute without fields", "Closed", {"not sent": ANY}),
    ],
)
def test_refusal_that_cannot_arrive_as_its_class_is_plain_on_every_route(how: str, reason: str, details: Any) -> None:
    with Cluster(SHOP) as cluster:
        with pytest.raises(AssertionError):
            cluster.propose(Buy(how))
        for error in refusals_on_every_route(cluster, Buy(how), Ask(how)):
            assert type(error) is zc.DomainError
            assert (error.reason, error.message, error.details) == (reason, ERRORS[how]().message, details)


def test_subclass_with_two_texts_keeps_its_class_and_both_texts_on_every_route() -> None:
    with Cluster(SHOP) as cluster:
        with pytest.raises(AssertionError):
            cluster.propose(Buy("two texts"))
        for error in refusals_on_every_route(cluster, Buy("two texts"), Ask("two texts")):
            assert (type(error), error.reason, error.message) == (Closed, "Closed", "closed: we open at nine")


def test_subclass_can_be_made_again_from_the_attributes_of_an_instance() -> None:
    again = Closed(**Closed("we open at nine").attributes())
    assert again.message == "we open at nine"
    assert SHOP.types.problem_of_refusal(again) == ""


def test_note_on_a_refusal_is_no_fault() -> None:
    error = SoldOut("pear")
    error.add_note("while selling")
    assert SHOP.types.problem_of_refusal(error) == ""


@pytest.mark.parametrize("parameter", ["check_command", "check_client"])
def test_refusal_of_a_check_needs_no_declaration_but_cannot_have_two_texts(parameter: str) -> None:
    def check(_: object, command: Buy, *_quota: int) -> None:
        raise ERRORS[command.how]()

    checks: Any = {parameter: check}
    with Cluster(SHOP.replace(**checks)) as cluster:
        client = cluster.client()
        error = refusal_of(lambda: client.propose(Buy("derived")))
        assert (type(error), error.reason) == (CommandRefused, "ClosedToday")
        with pytest.raises(AssertionError, match=FAULTY["two texts"]):
            client.propose(Buy("two texts"))
        with pytest.raises(AssertionError, match=FAULTY["two texts"]):
            cluster.close()


def test_refusal_of_a_page_has_its_fields_encoded_and_cannot_have_two_texts() -> None:
    class Page(Resource):
        isLeaf = True

        def render_GET(self, request: Any) -> bytes:
            raise ERRORS[request.args[b"how"][0].decode()]()

    with Cluster(SHOP) as cluster:
        treq: Any = StubTreq(cluster.resource(lambda _: Page()))
        response = cluster.wait(treq.get("http://shop/", params={"how": "inherited"}))
        body = cluster.wait(response.json())
        assert body["code"] == "Replaced"
        assert body["attributes"] == {"item": "pear", "offers": [{"size": "large", "price": "1.10"}]}
        with pytest.raises(AssertionError, match=FAULTY["two texts"]):
            cluster.wait(treq.get("http://shop/", params={"how": "two texts"}))


def test_events_of_a_node_do_not_show_the_problem_which_may_quote_a_value() -> None:
    with Cluster(SHOP, 1) as cluster:
        with pytest.raises(AssertionError):
            cluster.propose(Buy("wrong type"))
        _, events = cluster.wait(cluster.node(1).serving.ask_status(1))
    [text] = [each.text for each in events if "SoldOut" in each.text]
    assert text.endswith("see the node's log")


@pytest.mark.slow
@pytest.mark.parametrize("refusals", [SoldOut, None])
def test_refusal_is_the_same_in_json_whether_or_not_it_is_declared(refusals: Any) -> None:
    with served(shop(refusals)) as address:
        with blocking.ApplicationClient(SHOP, [address], timeout=60) as client:
            client.propose(BuyEach([]))  # it waits for a leader
        for name in ("Buy", "Ask"):
            status, error = post(address, f"calls/{name}", {"how": "dataclass"})
            assert (status, error["code"], error["message"]) == (409, "SoldOut", "pear is sold out")
            assert error["attributes"] == {"item": "pear"}

            status, error = post(address, f"calls/{name}", {"how": "message field"})
            assert (error["message"], error["attributes"]) == ("two days late", {"days": 2})

            status, error = post(address, f"calls/{name}", {"how": "wrong type"})
            assert (status, error["attributes"]) == (409, {"item": 7, "not sent": FAULTY["wrong type"]})


def test_refusal_of_a_previous_application_has_the_class_that_the_new_one_declares() -> None:
    old_kind = make_dataclass("Replaced", [("item", str)], bases=(zc.DomainError,))

    def refuse(state: dict[str, int], call: object) -> None:
        raise old_kind("pear")

    old = shop(old_kind).replace(state=lambda: zc.FunctionStateMachine({}, refuse), query=refuse)
    new = SHOP.replace(version=2, previous=old, migrate=lambda state, context: state)
    with Cluster(old) as cluster:
        cluster.wait_for_leader()
        cluster.restart(1, new)
        node = cluster.at(1)
        assert refusal_of(lambda: node.propose(Buy("message"))) == Replaced("pear")
        assert refusal_of(lambda: node.query(Ask("message"))) == Replaced("pear")


def migrating(old: Any, new: zc.Application[Any, Any, Any]) -> zc.Application[Any, Any, Any]:
    return new.replace(version=2, previous=old, migrate=lambda state, context: state)


@pytest.mark.parametrize(("by_old", "by_new", "kind"), [(SoldOut, None, zc.DomainError), (None, SoldOut, SoldOut)])
def test_refusal_of_a_previous_application_may_be_declared_by_either_release(
    by_old: Any, by_new: Any, kind: Any
) -> None:
    old = shop(by_old)
    with refusal_warnings() as warnings, Cluster(old) as cluster:
        cluster.restart(1, migrating(old, shop(by_new)))
        cluster.restart(2, migrating(old, shop(by_new)))
        cluster.crash(3)  # so the version does not rise
        assert type(refusal_of(lambda: cluster.at(1).propose(Buy("dataclass")))) is kind
        assert type(refusal_of(lambda: cluster.at(1).query(Ask("dataclass")))) is kind
    assert warnings == []


def test_refusal_that_only_previous_declares_counts_as_declared_until_the_rise() -> None:
    answer: Deferred[None] = Deferred()
    queries: list[Ask] = []

    def answer_later(state: object, query: Ask) -> Deferred[None]:
        queries.append(query)
        return answer

    old = shop(SoldOut).replace(query=answer_later)
    new = migrating(old, shop(None))
    with Cluster(old) as cluster:
        cluster.restart(1, new)
        asked = cluster.node(1).query(Ask("dataclass"), timeout=60)
        cluster.advance_until(lambda: queries)
        cluster.restart(2, new)
        cluster.restart(3, new)
        cluster.advance_until(lambda: cluster.node(1).serving.membership.levels.application == 2)
        cluster.advance(1)

        answer.errback(SoldOut("pear"))
        assert refusal_of(lambda: cluster.wait(asked)).reason == "SoldOut"
        with pytest.raises(AssertionError, match="not declared"):
            cluster.propose(Buy("dataclass"))


def test_class_with_the_same_name_in_another_application_does_not_matter() -> None:
    other = zc.declare_raft_types(refusals=Orders.Closed)
    assert type(other.restore_refusal(zc.DomainError("Closed"))) is Orders.Closed
    assert type(SHOP.types.restore_refusal(zc.DomainError("Closed"))) is Closed


def test_refusal_of_a_check_does_not_become_the_result_of_a_command() -> None:
    error = CommandRefused("Closed", "we open at nine")
    assert SHOP.types.restore_refusal(error) is error


@pytest.mark.parametrize("refusals", [SoldOut, None])
def test_refusal_can_be_a_part_of_a_result_whether_or_not_it_is_declared(refusals: Any) -> None:
    with Cluster(shop(refusals)) as cluster:
        for caller in (*map(cluster.at, (1, 2, 3)), cluster.client()):
            assert caller.propose(BuyEach(["fig", "pear"])) == [3, SoldOut("pear")]


@pytest.mark.parametrize(
    ("details", "cause"), [({}, "the field 'item' is missing"), ({"item": 7}, "item: expected str, got int")]
)
def test_refusal_that_cannot_be_built_is_plain_and_says_why(details: dict[str, int], cause: str) -> None:
    error = zc.DomainError("SoldOut", "from another release", details)
    assert SHOP.types.restore_refusal(error) is error
    assert cause in notes_of(error)[0]


def test_constructor_of_a_refusal_does_not_run_at_the_caller() -> None:
    kind = attrs.make_class("Few", {"left": attrs.field(type=int, validator=attrs.validators.gt(0))}, (zc.DomainError,))
    made: Any = zc.declare_raft_types(refusals=kind).restore_refusal(zc.DomainError("Few", "", {"left": 0}))
    assert (type(made), made.left) == (kind, 0)


def test_refusal_of_another_release_may_lack_a_field_with_a_default_or_have_a_further_one() -> None:
    assert SHOP.types.restore_refusal(zc.DomainError("Replaced", "", {"item": "pear"})) == Replaced("pear")

    made = SHOP.types.restore_refusal(zc.DomainError("SoldOut", "", {"item": "pear", "since": 3}))
    assert made == SoldOut("pear")


def test_refusal_with_a_renamed_field_is_plain_and_does_not_get_the_default() -> None:
    error = zc.DomainError("Replaced", "", {"item": "pear", "substitutes": []})
    assert SHOP.types.restore_refusal(error) is error
    assert "has 'substitutes' and lacks 'offers'" in notes_of(error)[0]


TOO_LARGE = {name: list(range(FEW_ITEMS // 2)) for name in ("rows", "seats", "gates")}
"""Each of these details could be sent alone."""


def test_refusal_whose_details_are_too_large_is_plain_and_gets_no_defaults() -> None:
    fields: Any = [(name, list[int], field(default_factory=list)) for name in TOO_LARGE]
    kind = make_dataclass("Taken", fields, bases=(zc.DomainError,))
    error = zc.DomainError(*parts_of(kind(**TOO_LARGE)))
    assert error.details == {"not sent": "the details are too large"}
    assert "too large" in zc.declare_raft_types(refusals=kind).problem_of_refusal(kind(**TOO_LARGE))
    assert zc.declare_raft_types(refusals=kind).restore_refusal(error) is error
    assert "too large" in notes_of(error)[0]


def test_refusal_without_fields_has_its_details_unless_they_are_too_large() -> None:
    assert as_it_arrives(Closed("until noon", details={"hour": 12})).details == {"hour": 12}
    assert list(as_it_arrives(Closed("until noon", details=TOO_LARGE)).details) == ["not sent"]


def test_encoding_of_a_refusal_stops_at_the_size_of_a_result() -> None:
    refusal = with_field(list[str])(["x" * (1 << 20)] * 1000)
    tracemalloc.start()
    try:
        _, _, details = parts_of(refusal)
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert "not sent" in details
    assert peak < 2 * MAX_RESPONSE_BYTES


@dataclass(frozen=True)
class SpecialOffer(Offer):
    until: str


@dataclass
class WithFee:
    cents: int

    def __post_init__(self) -> None:
        self.cents += 50


def changed_fee() -> WithFee:
    fee = WithFee(100)
    vars(fee)["tip"] = 5
    return fee


def as_it_arrives(refusal: zc.DomainError) -> Any:
    return zc.declare_raft_types(refusals=type(refusal)).restore_refusal(zc.DomainError(*parts_of(refusal)))


@pytest.mark.parametrize(
    ("kind", "value"),
    [
        (Offer, SpecialOffer(Size.LARGE, Decimal(1), "noon")),
        (str, IPv4Address("10.0.0.1")),
        (Sequence[str], ["a"]),
        (dict[str, int], defaultdict(int, a=1)),
        (int, HTTPStatus.OK),
        (Any, Size.LARGE),
        (list[WithFee], [changed_fee()]),
    ],
)
def test_refusal_whose_field_would_arrive_changed_is_plain_and_says_why(kind: Any, value: object) -> None:
    error = as_it_arrives(with_field(kind)(value))
    assert type(error) is zc.DomainError
    assert "Odd.value" in notes_of(error)[0]


@pytest.mark.parametrize(
    ("kind", "value"),
    [
        (Sequence[Offer], (Offer(Size.LARGE, Decimal("1.10")),)),
        (set[Size], {Size.LARGE}),
        (dict[int, Offer], {1: Offer(Size.LARGE, Decimal(1))}),
        (list[WithFee], [WithFee(100)]),
        (Offer | Buy | int, Buy("now")),
        (Seat, Seat(4)),
        (SoldOut | None, SoldOut("pear")),
        (float, 1),
        (float, math.nan),
        (Any, {"sizes": ("large",)}),
    ],
)
def test_field_of_a_refusal_arrives_as_it_is_also_when_that_is_raised_again(kind: Any, value: object) -> None:
    refusal = with_field(kind)(value)
    assert repr(as_it_arrives(as_it_arrives(refusal))) == repr(refusal)


def test_refusal_that_is_changed_and_raised_again_arrives_with_the_new_value() -> None:
    caught = as_it_arrives(SoldOut("pear"))
    caught.item = "fig"
    assert as_it_arrives(caught).item == "fig"


def test_undeclared_refusal_with_a_type_that_cannot_be_converted_keeps_its_other_details() -> None:
    kind = make_dataclass("Blocked", [("address", IPv4Address), ("size", Size)], bases=(zc.DomainError,))
    _, _, details = parts_of(kind(IPv4Address("10.0.0.1"), Size.LARGE))
    assert details == {"address": "(a value of type IPv4Address cannot be sent)", "size": "large", "not sent": ANY}


@pytest.mark.parametrize("how", DECLARED)
def test_refusal_keeps_its_fields_in_a_copy_and_in_another_process(how: str) -> None:
    arrived = SHOP.types.restore_refusal(zc.DomainError(*parts_of(ERRORS[how]())))
    assert_is_like(copy.copy(arrived), arrived)
    assert_is_like(pickle.loads(pickle.dumps(arrived)), arrived)


def test_types_keep_their_refusals_in_another_process() -> None:
    types = pickle.loads(pickle.dumps(SHOP.types))
    assert type(types.restore_refusal(zc.DomainError("Closed"))) is Closed


SENT_BY_0_9_0 = {
    "message": b"\x83fClosedowe open at nine\xa0",
    "dataclass": b"\x83gSoldOutppear is sold out\xa1ditemdpear",
    "inherited": b"\x83hReplacedppear is sold out\xa2ditemdpearfoffers\xa1At\x81\xa2dsizeelargeeprice\xa1ANd1.10",
    "attrs": b"\x83gTooManyqTooMany: _most=24\xa1e_most\x18\x18",
    "message field": b"\x83dLatemtwo days late\xa1ddays\x02",
    "post_init": b"\x83iExplainedpthere is no pear\xa1ditemdpear",
    "containers": (
        b"\x83fBookedxhBooked: until=2027-01-04, seats=frozenset({7}), prices={<Size.LARGE: 'large'>: Decimal('2')}, "
        b"offer=None\xa4euntil\xa1AYj2027-01-04eseats\xa1Az\x81\x07fprices\xa1elarge\xa1ANa2eoffer\xf6"
    ),
    "derived": b"\x83kClosedTodaylit is Sunday\xa0",
    "plain": b"\x83hsold_outlnone is left\xa1dleft\x00",
}


@pytest.mark.parametrize("how", SENT_BY_0_9_0)
def test_refusal_is_sent_with_the_values_that_0_9_0_sends(how: str) -> None:
    assert parts_of(ERRORS[how]()) == REFUSAL.decode(SENT_BY_0_9_0[how])


@pytest.mark.parametrize("how", DECLARED)
def test_refusal_from_0_9_0_arrives_as_it_was_raised(how: str) -> None:
    plain = zc.DomainError(*REFUSAL.decode(SENT_BY_0_9_0[how]))
    assert_is_like(SHOP.types.restore_refusal(plain), ERRORS[how]())


def test_field_message_without_a_default_gets_the_message_that_0_9_0_sends() -> None:
    kind = with_field(str, "message")
    plain = zc.DomainError(*REFUSAL.decode(b"\x83cOddbno\xa0"))
    assert zc.declare_raft_types(refusals=kind).restore_refusal(plain) == kind("no")


@pytest.mark.parametrize(
    ("kind", "details"), [(Seat, {"value": (4,)}), (set[Size], {"value": ["large"]}), (Offer | int, {"value": {}})]
)
def test_field_that_0_9_0_sends_in_another_form_makes_the_refusal_plain(kind: Any, details: Any) -> None:
    error = zc.DomainError("Odd", "", details)
    assert zc.declare_raft_types(refusals=with_field(kind)).restore_refusal(error) is error


@pytest.mark.parametrize("result", [list[int | Explained], dict[str, tuple[Explained, ...]]])
def test_exception_with_post_init_is_refused_in_the_type_of_a_result(result: Any) -> None:
    text = "Explained is an exception with __post_init__"
    with pytest.raises(TypeError, match=text):
        zc.declare_raft_types(response=result)
    with pytest.raises(TypeError, match=text):
        zc.declare_raft_types(make_dataclass("Sell", [], bases=(new_class("Base", (zc.Command[result],)),)))
    with pytest.raises(TypeError, match=text):
        zc.declare_raft_types(refusals=with_field(result))


def test_result_type_of_a_batch_that_cannot_be_converted_is_refused_without_the_advice_to_write_any() -> None:
    @dataclass
    class SellMany(zc.Command[list[list[str] | SoldOut]]):
        items: list[str]

    with pytest.raises(TypeError, match="wrap it in a class") as refused:
        zc.declare_raft_types(SellMany)
    assert "Any" not in str(refused.value)
