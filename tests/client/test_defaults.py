"""Clients whose classes have other defaults than those of their cluster, or more fields with defaults."""

from __future__ import annotations

import asyncio
from collections import Counter, deque
from dataclasses import field, make_dataclass
from datetime import date
from decimal import Decimal
from types import SimpleNamespace
from typing import Any

import pytest

import zlayer_consensus as zc
from tests.kits.applications.functions import function_application
from zlayer_consensus._encoding.results import result_for_client
from zlayer_consensus.errors import OutcomeUnknown, ProposalTooLarge
from zlayer_consensus.testing import Cluster

COMMAND: Any = zc.Command
QUERY: Any = zc.Query
LIST: Any = list


def declare(name: str, *fields: Any, base: Any = object) -> Any:
    return make_dataclass(name, fields, bases=(base,), frozen=True)


def release(currency: str, *, version: int = 1, has_own_result: bool = False, **options: Any) -> Any:
    """Return an application and its classes. Version 2 adds ``note`` and ``tip`` to those that hold a ``Price``."""
    new = [("note", str, "none"), ("tip", int, 0)] if version > 1 else []
    price = declare("Price", ("amount", int), ("currency", str, currency), ("note", str, currency))
    receipt = declare("Receipt", ("number", int), ("paid_in", str), ("currency", str, currency))
    prices: Any = ("prices", LIST[price], field(default_factory=list))
    pay_base = COMMAND[receipt] if has_own_result else object
    pay = declare("Pay", ("currency", str, currency), prices, *new, base=pay_base)
    echo = declare("Echo", ("currency", str, currency), prices, *new, base=QUERY[receipt])

    def answer(state: list[None], call: Any) -> Any:
        """Return the texts that have arrived, and the default of this release."""
        texts = [call.currency, *(text for each in call.prices[:1] for text in (each.currency, each.note))]
        return receipt(len(state), " ".join(texts))

    def apply(state: list[None], command: Any) -> Any:
        state.append(None)
        return answer(state, command)

    response = Any if has_own_result else receipt
    types = zc.declare_raft_types(pay, response, client_commands=pay, client_queries=echo, **options)
    application: Any = function_application([], apply, types=types, query=answer, version=version)
    return SimpleNamespace(Price=price, Receipt=receipt, Pay=pay, Echo=echo, application=application, types=types)


EUR = release("EUR")
USD = release("USD")
NEW_EUR = release("EUR", version=2)
NEW_USD = release("USD", version=2)


def start(own: Any, size: int = 3) -> Any:
    """Return a cluster of a release. Its classes are made at run time, so type checkers know nothing about them."""
    return Cluster(own.application, size)


@pytest.mark.slow
def test_defaults_of_the_sender_arrive_in_both_directions() -> None:
    with start(EUR) as cluster, cluster.client(USD.application) as client:
        assert client.propose(USD.Pay()) == USD.Receipt(1, "USD", "EUR")
        assert client.propose(USD.Pay(prices=[USD.Price(5)])) == USD.Receipt(2, "USD USD USD", "EUR")

        expected = USD.Receipt(2, "USD", "EUR")
        assert client.query(USD.Echo()) == expected
        assert client.wait_until(USD.Echo()) == expected
        assert next(client.watch(USD.Echo())) == expected


@pytest.mark.slow
def test_clients_for_twisted_and_asyncio_send_defaults_and_leave_out_unknown_ones() -> None:
    async def with_asyncio() -> Any:
        async with cluster.aio_client(NEW_USD.application) as client:
            return await client.propose(NEW_USD.Pay()), await client.wait_until(NEW_USD.Echo())

    with start(EUR) as cluster:
        assert asyncio.run(with_asyncio()) == (NEW_USD.Receipt(1, "USD", "EUR"),) * 2

        client = cluster.twisted_client(NEW_USD.application)
        assert cluster.wait(client.propose(NEW_USD.Pay())) == NEW_USD.Receipt(2, "USD", "EUR")
        assert cluster.wait(client.wait_until(NEW_USD.Echo())) == NEW_USD.Receipt(2, "USD", "EUR")
        cluster.wait(client.close())


@pytest.mark.slow
def test_result_with_the_commands_own_type_has_its_defaults() -> None:
    eur = release("EUR", has_own_result=True)
    usd = release("USD", has_own_result=True)
    with start(eur) as cluster, cluster.client(usd.application) as client:
        assert client.propose(usd.Pay()) == usd.Receipt(1, "USD", "EUR")


@pytest.mark.slow
def test_log_and_session_keep_the_encoding_without_defaults() -> None:
    with start(EUR) as cluster, cluster.client(USD.application) as client:
        client.propose(USD.Pay("EUR"))
        node: Any = cluster.node()
        sessions = node._runtime.running().applied.sessions
        [(number, session)] = sessions._sessions.items()

        payload = EUR.types.encode_request(EUR.Pay())
        reply = sessions.look_up(number, 1, session.last_ms, payload)
        assert payload == b"\xa1\x63Pay\xa0"
        assert reply[1:] == EUR.types.encode_response(EUR.Receipt(1, "EUR"))
        assert b"currency" not in reply


@pytest.mark.slow
def test_only_the_fields_that_the_member_lacks_are_left_out() -> None:
    """The member lacks ``Pay.note``, but has ``Price.note``, with another default."""
    prices = [NEW_USD.Price(5)]
    with start(EUR) as cluster, cluster.client(NEW_USD.application) as client:
        assert client.propose(NEW_USD.Pay(prices=prices)) == NEW_USD.Receipt(1, "USD USD USD", "EUR")
        assert client.query(NEW_USD.Echo(prices=prices)) == NEW_USD.Receipt(1, "USD USD USD", "EUR")

        with pytest.raises(zc.ConversionError, match="unknown field 'tip'"):
            client.propose(NEW_USD.Pay(tip=1))
        assert client.query(NEW_USD.Echo()).number == 1


@pytest.mark.slow
def test_calls_without_an_unknown_field_share_the_timeout_of_the_first() -> None:
    with start(EUR, size=1) as cluster, cluster.client(NEW_EUR.application) as client:
        results = client.watch(NEW_EUR.Echo(), timeout=2)
        next(results)

        # Each of the two refusals takes 0.75 s.
        codec = EUR.types.client_query_codec
        decode = codec.decode

        def decode_slowly(data: bytes) -> Any:
            if b"tip" in data:
                clock.rightNow += 0.75
            return decode(data)

        clock: Any = cluster.clock
        started = clock.seconds()
        with pytest.MonkeyPatch.context() as patch, pytest.raises(zc.DeadlineExceeded):
            patch.setattr(codec, "decode", decode_slowly)
            next(results)
        assert 1.5 < clock.seconds() - started <= 2.1


def lose_the_reply(cluster: Any, own: Any) -> Any:
    """Propose a command, and crash the leader once it has applied that. Return what comes of the repetition."""
    client = cluster.twisted_client(own.application)
    cluster.wait(client.propose(own.Pay()))
    cluster.advance(1)  # the client finds the leader
    leader = cluster.node()
    applied = leader.metrics().last_applied

    paying = client.propose(own.Pay(), timeout=30)
    cluster.advance_until(lambda: leader.metrics().last_applied > applied)
    assert not paying.called
    cluster.crash(leader.node_id)
    try:
        return cluster.wait(paying)
    finally:
        cluster.wait(client.close())


@pytest.mark.slow
@pytest.mark.parametrize("own", [USD, NEW_USD], ids=["same fields", "new fields"])
def test_repetition_is_recognised_and_its_result_has_the_defaults(own: Any) -> None:
    with start(EUR) as cluster:
        assert lose_the_reply(cluster, own) == own.Receipt(2, "USD", "EUR")
        assert cluster.query(EUR.Echo()).number == 2


@pytest.mark.slow
def test_command_that_may_have_been_applied_is_not_sent_again_without_the_field() -> None:
    with start(EUR) as cluster:
        cluster.restart(1, NEW_EUR.application)
        cluster.advance(5)
        if cluster.wait_for_leader() != 1:
            cluster.wait(cluster.node().transfer_leadership(1))

        with pytest.raises(OutcomeUnknown, match="unknown field 'note'"):
            lose_the_reply(cluster, NEW_EUR)
        assert cluster.query(EUR.Echo()).number == 2


@pytest.mark.slow
@pytest.mark.parametrize(
    ("at_node", "at_client", "count"),
    [
        (release("EUR", max_values=50), release("EUR", max_values=50), 10),
        (release("EUR", max_values=50), EUR, 10),
        (release("E" * 5000), release("E" * 5000), 300),
    ],
    ids=["values", "values at the node", "bytes"],
)
def test_call_that_fits_only_without_its_defaults_is_sent_without(at_node: Any, at_client: Any, count: int) -> None:
    prices = [at_client.Price(5)] * count
    with start(at_node) as cluster, cluster.client(at_client.application) as client:
        assert client.propose(at_client.Pay(prices=prices)).number == 1
        assert client.query(at_client.Echo(prices=prices)).number == 1


def test_default_that_is_too_large_a_number_for_a_client_is_left_out() -> None:
    default = Decimal("1e999999")
    spend = declare("Spend", ("limit", Decimal, default))
    types = zc.declare_raft_types(spend, client_commands=spend)
    own = SimpleNamespace(application=function_application([], lambda _, command: command.limit == default, types))
    with start(own, size=1) as cluster, cluster.client() as client:
        assert client.propose(spend()) is True


@pytest.mark.slow
def test_command_that_is_too_large_anyway_is_refused() -> None:
    with start(EUR) as cluster, cluster.client() as client, pytest.raises(ProposalTooLarge):
        client.propose(EUR.Pay("E" * 2_000_000))


@pytest.mark.slow
def test_result_that_fits_only_without_its_defaults_is_sent_without() -> None:
    codec = zc.declare_raft_types(response=LIST[EUR.Price]).response_codec(None)
    for count in (10_000, 20_000):  # the first has few defaults, but too many items with the others
        data = codec.encode([EUR.Price(5)] * count)
        assert result_for_client(codec, data) == data


def test_defaults_are_added_inside_every_container() -> None:
    def types_and_value(own: Any) -> tuple[Any, Any]:
        kind = own.Price
        price = kind(1, "EUR", "EUR")
        generic: Any = SimpleNamespace(tuple=tuple, set=frozenset, dict=dict, deque=deque, counter=Counter)
        fields = {
            "optional": (kind | None, price),
            "union": (LIST[kind | own.Receipt | date], [price, date(2030, 1, 2)]),
            "pair": (generic.tuple[int, kind], (1, price)),
            "members": (generic.set[kind], frozenset([price])),
            "by_name": (generic.dict[str, kind], {"a": price}),
            "by_price": (generic.dict[kind, kind], {price: price}),
            "queue": (generic.deque[kind], deque([price], 3)),
            "counts": (generic.counter[kind], Counter([price])),
            "plain": (Any, {"a": (1, {2})}),
        }
        declared = [(name, annotation) for name, (annotation, _) in fields.items()]
        holder = declare("Holder", *declared, ("nested", kind, kind(1)))
        value = holder(*(each for _, each in fields.values()), price)
        return zc.declare_raft_types(response=holder), value

    at_node, sent = types_and_value(EUR)
    at_client, expected = types_and_value(USD)
    data = result_for_client(at_node.response_codec(None), at_node.encode_response(sent))
    assert at_client.decode_response(data) == expected


def test_result_of_another_type_is_passed_on_as_it_is() -> None:
    """A leader with a later release may add a field, and a command's own type may look like ``response``."""
    later = declare("Receipt", ("number", int), ("paid_in", str), ("fee", int, 0))
    data = zc.declare_raft_types(response=later).encode_response(later(1, "EUR", fee=2))
    assert result_for_client(EUR.types.response_codec(None), data) == data

    count = declare("Count", base=COMMAND[list[dict[str, int]]])
    codec = zc.declare_raft_types(count, LIST[EUR.Price]).response_codec(count())
    data = codec.encode([{"amount": 1}])
    assert result_for_client(codec, data) == data
