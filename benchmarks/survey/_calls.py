"""Commands and results of every shape, through every interface. The times include the caller and all nodes."""

from __future__ import annotations

import asyncio
import json
import pickle
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import cache, partial
from typing import Any

import msgspec
from twisted.internet.defer import Deferred
from twisted.internet.threads import blockingCallFromThread

from tests.kits.system import free_ports
from zlayer_consensus import aio, blocking, client
from zlayer_consensus.testing import Cluster
from zlayer_consensus.tls import ClientTls

from ._applications import Call, repeat, values
from ._inputs import SHAPES
from ._processes import Nodes, own
from ._rows import Plan, Row, Rows

_Interface = Callable[[Call, int], object]
"""Makes a call several times."""
_Meter = Callable[[Callable[[], object]], float]
"""Returns the processor time of a function, in all processes that work for it."""

_SECONDS = 0.03
"""The processor time for which a call is repeated."""
_MAX_CALLS = 100


def rows(plan: Plan) -> Rows:
    """Yield the rows."""
    with Nodes(plan.directory / "three", "values", 3) as nodes:
        leader = nodes.leader()
        with _clients(nodes, leader) as interfaces:
            interfaces["node, leader"] = partial(_in_node, nodes, leader)
            interfaces["node, follower"] = partial(_in_node, nodes, leader % 3 + 1)
            interfaces["JSON"] = partial(_with_json, nodes, leader)
            small = _small_calls(plan, nodes, leader)
            yield from _of_interfaces(plan, interfaces, nodes.spent, small, 3)
    with Cluster(values) as cluster:
        yield from _of_interfaces(plan, {"Cluster": partial(_blocking, cluster)}, own, small, 3)

    with Nodes(plan.directory / "one", "values", 1) as nodes:
        small = _small_calls(plan, nodes, 1)
    with _embedded_nodes(plan) as interfaces:
        yield from _of_interfaces(plan, interfaces, own, small, 1)


def _small_calls(plan: Plan, nodes: Nodes, leader: int) -> dict[bool, float]:
    """Return the time of the smallest call inside a daemon that leads, by whether it is a query."""
    interface = partial(_in_node, nodes, leader)
    calls = [Call(is_query, "x 100 bytes", 1, plan.seed) for is_query in (False, True)]
    return {call.is_query: min(_each(plan, interface, nodes.spent, call) for _ in range(3)) for call in calls}


def _of_interfaces(
    plan: Plan, interfaces: dict[str, _Interface], meter: _Meter, small: dict[bool, float], members: int
) -> Rows:
    for is_query, feature in ((False, "command"), (True, "result")):
        decodings = 1 if is_query else members
        explanation = f"a small call in a leader of {members} + pickle.dumps + {decodings} pickle.loads"
        for shape in SHAPES:
            for size in plan.sizes(10, 1000):
                call = Call(is_query, shape, size, plan.seed)
                baseline = cache(partial(_baseline, call, small[is_query], decodings))
                for name, interface in interfaces.items():
                    ours = partial(_each, plan, interface, meter, call)
                    yield Row(feature, name, f"{size:,} {shape}", ours, baseline, explanation)


def _baseline(call: Call, small: float, decodings: int) -> float:
    value = call.value
    data = pickle.dumps(value)
    return small + own(partial(pickle.dumps, value), 3) + decodings * own(partial(pickle.loads, data), 3)


def _each(plan: Plan, interface: _Interface, meter: _Meter, call: Call) -> float:
    """Return the processor time of one call. The first one draws the value, and shows how many to make."""
    first = meter(lambda: interface(call, 1))
    count = plan.count(max(2, min(_MAX_CALLS, int(_SECONDS / first))))
    return meter(lambda: interface(call, count)) / count


# The interfaces


def _in_node(nodes: Nodes, node: int, call: Call, count: int) -> None:
    nodes.run(node, "send", call, count)


def _with_json(nodes: Nodes, node: int, call: Call, count: int) -> None:
    name, arguments = _as_json(call)
    for _ in range(count):
        json.loads(nodes.request(node, f"/v1/calls/{name}", arguments))


@cache
def _as_json(call: Call) -> tuple[str, Any]:
    made = call.made()
    return type(made).__name__, json.loads(msgspec.json.encode(made, enc_hook=lambda model: model.model_dump()))


def _blocking(target: Any, call: Call, count: int) -> None:
    for _ in range(count):
        call.send(target)


def _with_asyncio(runner: asyncio.Runner, target: Any, call: Call, count: int) -> None:
    async def send() -> None:
        for _ in range(count):
            await call.send(target)

    runner.run(send())


def _with_twisted(reactor: Any, target: Any, call: Call, count: int) -> None:
    blockingCallFromThread(reactor, lambda: Deferred.fromCoroutine(repeat(lambda _: call.send(target), count)))


@contextmanager
def _reactor_in_thread() -> Iterator[Any]:
    from twisted.internet.selectreactor import SelectReactor

    reactor = SelectReactor()
    thread = threading.Thread(target=reactor.run, kwargs={"installSignalHandlers": False})
    thread.start()
    try:
        yield reactor
    finally:
        reactor.callFromThread(reactor.stop)
        thread.join()


@contextmanager
def _clients(nodes: Nodes, leader: int) -> Iterator[dict[str, _Interface]]:
    arguments = (values, [nodes.address(leader)])
    options: dict[str, Any] = {"tls": ClientTls(str(nodes.authority)), "token": nodes.token}
    with ExitStack() as stack:
        for_threads = stack.enter_context(blocking.ApplicationClient(*arguments, **options))

        runner = stack.enter_context(asyncio.Runner())
        for_asyncio = aio.ApplicationClient(*arguments, **options)
        stack.callback(lambda: runner.run(for_asyncio.close()))

        reactor = stack.enter_context(_reactor_in_thread())
        for_twisted = blockingCallFromThread(reactor, client.ApplicationClient, reactor, *arguments, **options)
        stack.callback(blockingCallFromThread, reactor, for_twisted.close)

        yield {
            "blocking client": partial(_blocking, for_threads),
            "asyncio client": partial(_with_asyncio, runner, for_asyncio),
            "Twisted client": partial(_with_twisted, reactor, for_twisted),
        }


@contextmanager
def _embedded_nodes(plan: Plan) -> Iterator[dict[str, _Interface]]:
    """Start two clusters of one member in this process."""
    one, other = (f"127.0.0.1:{port}" for port in free_ports(2))
    with ExitStack() as stack:
        for_threads = stack.enter_context(blocking.Node(1, {1: one}, plan.directory / "blocking", values))

        runner = stack.enter_context(asyncio.Runner())
        for_asyncio = aio.Node(1, {1: other}, plan.directory / "aio", values)
        runner.run(for_asyncio.start())
        stack.callback(lambda: runner.run(for_asyncio.shutdown()))

        yield {
            "blocking.Node": partial(_blocking, for_threads),
            "aio.Node": partial(_with_asyncio, runner, for_asyncio),
        }
