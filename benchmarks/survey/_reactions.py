"""Reads, waits, watches, timers, many callers, and the pages for monitoring."""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import cache, partial

from zlayer_consensus import blocking
from zlayer_consensus.tls import ClientTls

from ._applications import OBSERVERS, READS, Add, Count, stock
from ._processes import Nodes
from ._rows import Plan, Row, Rows

_CALLERS = 64
_PAGES = ("/ready", "/v1/status", "/v1/cluster", "/v1/members", "/metrics")


def rows(plan: Plan) -> Rows:
    """Yield the rows."""
    with Nodes(plan.directory / "nodes", "stock", 3) as nodes:
        leader = nodes.leader()
        nodes.run(leader, "write", plan.count(300), 1)
        yield from _in_nodes(plan, nodes, leader)
        yield from _of_client(plan, nodes, leader)

        get = partial(_repeated, nodes, plan.count(40))
        health = cache(partial(get, partial(nodes.request, leader, "/health")))
        for path in _PAGES:
            yield Row(path, "HTTP", "3 nodes", partial(get, partial(nodes.request, leader, path)), health, "/health")


def _repeated(nodes: Nodes, count: int, function: Callable[[], object]) -> float:
    """Return the processor time of each of several calls of a function."""
    function()
    return nodes.spent(lambda: [function() for _ in range(count)]) / count


def _job(nodes: Nodes, count: int, node: int, *job: object) -> float:
    """Return the processor time of a job, for each of the ``count`` things that it does."""
    return nodes.spent(lambda: nodes.run(node, *job)) / count


def _in_nodes(plan: Plan, nodes: Nodes, leader: int) -> Rows:
    count = plan.count(100)
    each = partial(_job, nodes, count)
    follower = leader % 3 + 1

    query = cache(partial(each, leader, "read", "query", count))
    for how in READS:
        for interface, node in (("node, leader", leader), ("node, follower", follower)):
            yield Row(how, interface, "small", partial(each, node, "read", how, count), query, "a query in the leader")

    command = partial(each, leader, "write", count, 1)
    yield Row(
        "timer", "node, leader", "each due at once", partial(each, leader, "run_timers", count), command, "a command"
    )

    many = _CALLERS * plan.count(50)
    at_follower, at_leader = (partial(_job, nodes, many, node, "write", many, _CALLERS) for node in (follower, leader))
    yield Row(
        "command", "node, follower", f"small, {_CALLERS} callers", at_follower, at_leader, "the same in the leader"
    )

    beside = partial(nodes.run, leader, "write_beside")
    alone = cache(partial(beside, "subscribers", 0, count))
    for kind in OBSERVERS:
        for size in plan.sizes(1, 1000):
            ours = partial(beside, kind, size, plan.count(50))
            yield Row(
                "command", "node, leader", f"beside {size:,} {kind}", ours, alone, "the leader's time without them"
            )


def _of_client(plan: Plan, nodes: Nodes, leader: int) -> Rows:
    tls = ClientTls(str(nodes.authority))
    with blocking.ApplicationClient(stock, [nodes.address(leader)], tls=tls, token=nodes.token) as client:
        each = partial(_repeated, nodes, plan.count(100))
        propose = partial(client.propose, Add("item 0", 1))
        query = cache(partial(each, partial(client.query, Count("item 0"))))
        wait = partial(each, partial(client.wait_until, Count("item 0")))
        yield Row("wait_until(query)", "blocking client", "small", wait, query, "its query")

        def watch() -> float:
            results = client.watch(Count("item 0"))
            next(results)
            return each(lambda: (propose(), next(results)))

        yield Row("watch", "blocking client", "small", watch, lambda: query() + each(propose), "its command and query")

        many = _CALLERS * plan.count(50)

        def with_threads() -> float:
            with ThreadPoolExecutor(_CALLERS) as threads:
                return nodes.spent(lambda: list(threads.map(client.propose, [Add("item 0", 1)] * many))) / many

        inside = partial(_job, nodes, many, leader, "write", many, _CALLERS)
        yield Row(
            "command", "blocking client", f"small, {_CALLERS} callers", with_threads, inside, "the same in the leader"
        )
