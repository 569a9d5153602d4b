"""Measures single reads of a class, through a client and at nodes that the program embeds, beside PostgreSQL."""

from __future__ import annotations

import json
import os
from collections.abc import Iterator
from contextlib import ExitStack, closing
from typing import Final, NamedTuple

import attrs

from benchmarks._measure import Row, measure_in_rounds

from ._payments import Bank, Program, in_class, in_postgresql, missing_postgresql

__all__ = ["measure_reads"]


class _Read(NamedTuple):
    """A row: what it reads and how, and the way and the method for that in :mod:`._payment_load`."""

    what: str
    how: str
    way: str
    method: str


_READS: Final = (
    _Read("one account", "one statement", "statements", "lookup"),
    _Read("one account", "query() of a client", "fields", "lookup"),
    _Read("one account", "read_state() in Twisted", "node_service", "lookup"),
    _Read("one account", "read_state() of a blocking.Node", "blocking.Node", "lookup"),
    _Read("ten accounts", "ten statements", "statements", "ten_lookups"),
    _Read("ten accounts", "one statement", "statements", "lookup_of_ten"),
    _Read("ten accounts", "query() of a client", "fields", "lookup_of_ten"),
    _Read("one account, stale", "read_state() in Twisted", "node_service", "stale_lookup"),
    _Read("one account, stale", "read_state() of a blocking.Node", "blocking.Node", "stale_lookup"),
)


def measure_reads(directory: str, accounts: int, rounds: int, seconds: float) -> Iterator[Row]:
    """Yield a row for each kind of read, with one call at a time. The embedded nodes are the cluster's followers."""
    programs: dict[str, Program] = {}
    with ExitStack() as stack:

        def start(bank: Bank, way: str) -> None:
            programs[way] = stack.enter_context(closing(Program(bank, way, accounts, 1)))
            programs[way].call("lookup", 1, 0)  # waits until it has started

        if not missing_postgresql():
            start(stack.enter_context(in_postgresql(accounts)), "statements")
        bank = stack.enter_context(in_class(f"{directory}/class", None, "fields", accounts))
        start(bank, "fields")
        assert bank.cluster is not None
        nodes, leader = bank.cluster.processes.nodes, bank.cluster.leader() + 1
        members = [[node.node_id, node.peer_address, node.client_address] for node in nodes.values()]
        for way, follower in zip(["node_service", "blocking.Node"], nodes.keys() - {leader}, strict=True):
            bank.cluster.processes.kill(follower)
            start(attrs.evolve(bank, address=json.dumps([follower, members, f"{nodes[follower].directory}/data"])), way)
        os.sync()  # or the first rounds would wait for the writing back of the accounts

        reads = {str(read): read for read in _READS if read.way in programs}
        medians = measure_in_rounds(reads, rounds, lambda read: programs[read.way].measure(read.method, 1, seconds))
        for read, row in zip(reads.values(), medians, strict=True):
            latencies = {f"{name}_us": 1e3 * row[f"{name}_ms"] for name in ("p50", "p99")}
            yield row | latencies | {"read": read.what, "cluster": programs[read.way].bank.name, "way": read.how}
