"""One suite of behaviour for all that have ``propose``, ``query``, ``watch``, ``wait_until`` and ``status``.

The three nodes and the three clients run on real sockets and files. The test cluster and its clients use its own time.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Generator, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple
from uuid import uuid4
from weakref import WeakSet

import pytest

import zlayer_consensus as zc
from tests.kits.system import free_ports, wait_for
from zlayer_consensus import aio, blocking, client, errors
from zlayer_consensus._adapters.reactor import private_reactor
from zlayer_consensus.testing import Cluster

TIMEOUT = 60.0
SHORT = 0.2
CONFIG = zc.ConsensusConfig(proposal_timeout=TIMEOUT)


class Taken(zc.DomainError):
    pass


class Level(NamedTuple):
    """An application with the name ``Seats``, and the functions that make its calls.

    :param hold: takes a seat and a customer, and returns the seat. It raises ``Taken`` if somebody has the seat.
        ``check_client`` refuses the customer "banned".
    :param give: gives a seat to "staff". Clients may not send it.
    :param customer: the query for who has a seat. It raises ``Taken`` for the seat "secret", and fails for "bug".
    :param swap, count_seats: a command and a query that it does not have.
    """

    application: zc.Application[Any, Any, Any]
    hold: Callable[..., Any]
    give: Callable[..., Any]
    customer: Callable[..., Any]
    swap: Callable[..., Any]
    count_seats: Callable[..., Any]


WATCHES = WeakSet[Generator[Any, None, None]]()


class Waited(blocking.Calls[Any, Any]):
    """Makes the calls of an object of another style, and waits for their results."""

    def __init__(self, target: zc.Calls[Any, Any] | aio.Calls[Any, Any]) -> None:
        self._target = target

    def watch(self, query: Any, /, *, timeout: float | None = None) -> Iterator[Any]:
        WATCHES.add(results := self._watch(query, timeout))
        return results

    def _watch(self, query: Any, timeout: float | None) -> Generator[Any, None, None]:
        results = self._target.watch(query, timeout=timeout)

        async def take() -> Any:
            return await anext(results)

        with asyncio.Runner() as runner:
            while True:
                yield runner.run(take()) if isinstance(self._target, aio.Calls) else private_reactor().call(take)

    def _call(self, name: str, /, *args: Any, **kwargs: Any) -> Any:
        call = partial(getattr(self._target, name), *args, **kwargs)
        return asyncio.run(call()) if isinstance(self._target, aio.Calls) else private_reactor().call(call)


Subjects = Callable[..., blocking.Calls[Any, Any]]
"""Returns a subject of one cluster, given its name and, for a client, optionally its release."""


@contextmanager
def real_subjects(seats: Level, directory: Path, has_majority: bool) -> Iterator[Subjects]:
    """Run a blocking and an asyncio node. For a cluster without a majority, two more start with them, and stop."""
    count, reactor = 2 if has_majority else 4, private_reactor()
    ports = iter(f"127.0.0.1:{port}" for port in free_ports(2 * count))
    members = [zc.InitialMember(each, next(ports), next(ports)) for each in range(1, count + 1)]
    addresses = [each.client_address for each in members[:2]]

    def make(kind: Any, node_id: int) -> Any:
        return kind(node_id, members, directory / str(node_id), seats.application, config=CONFIG, wait=False)

    with ExitStack() as stack:
        first, second = stack.enter_context(make(blocking.Node, 1)), asyncio.run(make(aio.Node, 2).start())
        stack.callback(lambda: asyncio.run(second.shutdown()))
        with ExitStack() as others:
            for node_id in range(3, count + 1):
                others.enter_context(make(blocking.Node, node_id))
            first.propose(seats.hold("first", "anna"))
            for each in (first, Waited(second)):
                each.query(seats.customer("first"))
        if not has_majority:
            wait_for("no node knows a leader", lambda: first.leader_id is None and second.leader_id is None)

        def subject(name: str, release: Any = seats.application) -> blocking.Calls[Any, Any]:
            if name == "blocking.ApplicationClient":
                return stack.enter_context(blocking.ApplicationClient(release, addresses, timeout=TIMEOUT))
            if name == "aio.ApplicationClient":
                of_asyncio = aio.ApplicationClient(release, addresses, timeout=TIMEOUT)
                stack.callback(lambda: asyncio.run(of_asyncio.close()))
                return Waited(of_asyncio)
            if name == "client.ApplicationClient":
                twisted = reactor.call(lambda: client.ApplicationClient(reactor, release, addresses, timeout=TIMEOUT))
                stack.callback(reactor.call, twisted.close)
                return Waited(twisted)
            nodes = {"ConsensusNode": Waited(first._target), "blocking.Node": first, "aio.Node": Waited(second)}
            found: blocking.Calls[Any, Any] = nodes[name]
            return found

        yield subject


@contextmanager
def simulated_subjects(seats: Level, has_majority: bool) -> Iterator[Subjects]:
    with Cluster(seats.application) as cluster:
        cluster.propose(seats.hold("first", "anna"))
        if not has_majority:
            cluster.partition([1], [2])
            cluster.advance(10)
        yield partial(simulated_subject, seats, cluster)


def simulated_subject(seats: Level, cluster: Cluster, name: str, release: Any = None) -> blocking.Calls[Any, Any]:
    if name == "Cluster":
        return cluster
    release = release or seats.application
    return cluster.client(release) if name == "Cluster.client" else Waited(cluster.aio_client(release))


@contextmanager
def all_subjects(
    seats: Level, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Callable[..., blocking.Calls[Any, Any]]]:
    """Provide a function that returns a subject by its name. Each of the four clusters starts when it is needed."""
    clusters: dict[tuple[bool, bool], Subjects] = {}

    def subject(name: str, release: Any = seats.application, has_majority: bool = True) -> blocking.Calls[Any, Any]:
        key = name in SIMULATED, has_majority
        if key not in clusters:
            if name in SIMULATED:
                starting = simulated_subjects(seats, has_majority)
            else:
                starting = real_subjects(seats, tmp_path_factory.mktemp("nodes"), has_majority)
            clusters[key] = stack.enter_context(starting)
        return clusters[key](name, release)

    with ExitStack() as stack:
        yield subject


SIMULATED = ["Cluster", "Cluster.client", "Cluster.aio_client"]
NODES = ["ConsensusNode", "blocking.Node", "aio.Node", "Cluster"]
CLIENTS = ["client.ApplicationClient", "blocking.ApplicationClient", "aio.ApplicationClient", *SIMULATED[1:]]


def for_each(names: list[str]) -> pytest.MarkDecorator:
    cases = [pytest.param(name, marks=() if name in SIMULATED else pytest.mark.slow) for name in names]
    return pytest.mark.parametrize("name", cases)


def error_after_a_short_timeout(call: Callable[..., object]) -> zc.ConsensusError:
    """Return the error of a call. On a busy machine, a client may need a longer timeout to get a response in time."""
    for factor in (1, 4, 16, 64):
        with pytest.raises(zc.ConsensusError) as raised:
            call(timeout=SHORT * factor)
        if not isinstance(raised.value, errors.ClusterUnreachable):
            return raised.value
    pytest.fail("no member has responded")


class CallsCase:
    """A module that subclasses this has the fixture ``subjects``, from :func:`all_subjects`."""

    seats: Level

    @pytest.fixture(autouse=True)
    def close_watches(self) -> Iterator[None]:
        """Do not leave that to the garbage collector, which may run in another event loop."""
        yield
        for each in list(WATCHES):
            each.close()

    @pytest.fixture
    def calls(self, subjects: Subjects, name: str) -> blocking.Calls[Any, Any]:
        return subjects(name)

    @pytest.fixture
    def seat(self) -> str:
        """A seat that no other test uses."""
        return uuid4().hex


@for_each(NODES + CLIENTS)
class WithALeaderCases(CallsCase):
    def test_queries_see_a_command(self, calls: blocking.Calls[Any], seat: str) -> None:
        assert calls.query(self.seats.customer(seat)) is None
        assert calls.propose(self.seats.hold(seat, "anna")) == seat
        assert calls.query(self.seats.customer(seat)) == "anna"
        assert [calls.wait_until(self.seats.customer(seat), timeout=each) for each in (None, TIMEOUT, 0)] == [
            "anna"
        ] * 3
        assert calls.status().application == "Seats"

    def test_watch_yields_each_different_result_until_its_timeout(self, calls: Any, seat: str) -> None:
        results = calls.watch(self.seats.customer(seat))
        assert next(results) is None
        calls.propose(self.seats.hold(seat, "anna"))
        assert next(results) == "anna"
        with pytest.raises(zc.DeadlineExceeded, match="a new result of the query"):
            list(calls.watch(self.seats.customer(seat), timeout=SHORT))

    def test_refusal_or_bug_ends_a_watch(self, calls: blocking.Calls[Any]) -> None:
        for seat, error in (("secret", Taken), ("bug", zc.CallFailed)):
            with pytest.raises(error):
                next(calls.watch(self.seats.customer(seat)))

    def test_refusal_has_the_class_of_the_application(self, calls: blocking.Calls[Any]) -> None:
        with pytest.raises(Taken):
            calls.propose(self.seats.hold("first", "bert"))
        for ask in (calls.query, calls.wait_until):
            with pytest.raises(Taken):
                ask(self.seats.customer("secret"))

    def test_command_with_an_argument_of_the_wrong_type_is_rejected(self, calls: blocking.Calls[Any]) -> None:
        number: Any = 1
        with pytest.raises(errors.ConversionError):
            calls.propose(self.seats.hold(number, "anna"))

    def test_command_that_its_own_release_lacks_is_rejected(self, calls: blocking.Calls[Any]) -> None:
        with pytest.raises(errors.ConversionError):
            calls.propose(self.seats.swap())

    def test_command_that_is_too_large_is_rejected(self, calls: blocking.Calls[Any], seat: str) -> None:
        with pytest.raises(errors.ProposalTooLarge):
            calls.propose(self.seats.hold(seat, "x" * CONFIG.max_proposal_bytes))

    def test_invalid_timeout_is_a_value_error(self, calls: blocking.Calls[Any], seat: str) -> None:
        invalid: list[Any] = [-1, math.inf, math.nan, 86_401, True, False, "5"]
        query = self.seats.customer(seat)
        cases: list[tuple[Callable[..., object], list[Any]]] = [
            (partial(calls.propose, self.seats.hold(seat, "anna")), [0, *invalid]),
            (partial(calls.query, query), [0, *invalid]),
            (partial(calls.query, query, stale=True), [0, *invalid]),
            (calls.status, [0, *invalid]),
            (partial(calls.wait_until, query), invalid),
        ]
        for call, timeouts in cases:
            for timeout in timeouts:
                with pytest.raises(ValueError, match="timeout"):
                    call(timeout=timeout)
        assert calls.query(query) is None

    def test_wait_for_a_false_query_ends_at_its_timeout(self, calls: blocking.Calls[Any], seat: str) -> None:
        for timeout in (0, SHORT):
            with pytest.raises(zc.DeadlineExceeded):
                calls.wait_until(self.seats.customer(seat), timeout=timeout)


class CheckedQueryCases(CallsCase):
    """For the subjects that check queries against their types. A node passes any object to a state machine's query."""

    def test_query_with_an_argument_of_the_wrong_type_is_rejected(self, calls: blocking.Calls[Any]) -> None:
        number: Any = 1
        for ask in (calls.query, calls.wait_until):
            with pytest.raises(errors.ConversionError):
                ask(self.seats.customer(number))

    def test_query_that_its_own_release_lacks_is_rejected(self, calls: blocking.Calls[Any]) -> None:
        for ask in (calls.query, calls.wait_until):
            with pytest.raises(errors.ConversionError):
                ask(self.seats.count_seats())


@for_each(NODES + CLIENTS)
class WithoutALeaderCases(CallsCase):
    @pytest.fixture
    def calls(self, subjects: Subjects, name: str) -> blocking.Calls[Any, Any]:
        return subjects(name, has_majority=False)

    def test_command_and_query_fail_with_not_leader(self, calls: blocking.Calls[Any], seat: str) -> None:
        for call in (
            partial(calls.propose, self.seats.hold(seat, "anna")),
            partial(calls.query, self.seats.customer(seat)),
        ):
            error = error_after_a_short_timeout(call)
            assert (type(error), error.may_have_happened) == (zc.NotLeader, False)

    def test_wait_ends_at_its_timeout_although_the_query_is_true(self, calls: blocking.Calls[Any]) -> None:
        with pytest.raises(zc.DeadlineExceeded):
            calls.wait_until(self.seats.customer("first"), timeout=SHORT)

    def test_stale_query_and_status_work(self, calls: blocking.Calls[Any]) -> None:
        assert calls.query(self.seats.customer("first"), stale=True) == "anna"
        assert calls.status().leader_id is None


@for_each(NODES)
class NodeCases(CallsCase):
    def test_node_takes_what_clients_may_not_send(self, calls: blocking.Calls[Any], seat: str) -> None:
        calls.propose(self.seats.hold(seat, "banned"))
        calls.propose(self.seats.give(seat))
        assert calls.query(self.seats.customer(seat)) == "staff"


@for_each(CLIENTS)
class ClientCases(CallsCase):
    def test_private_command_and_one_that_the_check_refuses_do_nothing(
        self, calls: blocking.Calls[Any], seat: str
    ) -> None:
        with pytest.raises(errors.ConversionError):
            calls.propose(self.seats.give(seat))
        with pytest.raises(errors.CommandRefused) as raised:
            calls.propose(self.seats.hold(seat, "banned"))
        assert (raised.value.reason, calls.query(self.seats.customer(seat))) == ("banned", None)


@for_each(SIMULATED)
class SimulatedTimeCases(CallsCase):
    @pytest.fixture
    def cluster(self) -> Iterator[Cluster]:
        with Cluster(self.seats.application) as cluster:
            yield cluster

    @pytest.mark.slow
    def test_calls_without_a_majority_end_within_their_timeouts(self, cluster: Cluster, name: str) -> None:
        calls, query = simulated_subject(self.seats, cluster, name), self.seats.customer("A1")
        cluster.partition([1], [2])
        cluster.advance(10)
        cases: list[tuple[Callable[[], object], type[Exception], float]] = [
            (partial(calls.propose, self.seats.hold("A1", "anna")), zc.NotLeader, 10),
            (partial(calls.query, query, timeout=2), zc.NotLeader, 2),
            (partial(calls.wait_until, query, timeout=0), zc.DeadlineExceeded, 10),
        ]
        timeout = 60 if name == "Cluster.aio_client" else None  # the others block, and so have a default
        cases.append((partial(calls.wait_until, query, timeout=timeout), zc.DeadlineExceeded, 60))
        for call, error, seconds in cases:
            started = cluster.clock.seconds()
            with pytest.raises(error):
                call()
            assert seconds - 1 <= cluster.clock.seconds() - started <= seconds + 0.01

    def test_command_is_applied_once_although_the_leader_is_cut_off(self, cluster: Cluster, name: str) -> None:
        leader = cluster.wait_for_leader()
        calls = cluster.at(leader % 3 + 1) if name == "Cluster" else simulated_subject(self.seats, cluster, name)
        calls.propose(self.seats.hold("A1", "anna"))
        cluster.partition([leader])
        assert calls.propose(self.seats.hold("A2", "anna"), timeout=30) == "A2"
