"""Measures a dict with two indexes, at several sizes. The nodes import this module for its class."""

from __future__ import annotations

import os
import signal
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from random import Random
from statistics import median
from typing import Final

from benchmarks._measure import Meter, Row, memory
from tests import ROOT
from tests.kits.real_nodes.clusters import ZLayer, wait_for
from zlayer_consensus import blocking
from zlayer_consensus.contrib import replicated

__all__ = ["measure_indexes"]

_PER_ROOM: Final = 500
_AUTHORS: Final = 1000
_SAMPLES: Final = 500
_TIMEOUT: Final = 300.0


@dataclass
class Card:
    room: int
    author: str
    text: str


@dataclass
class Board(replicated.Replicated):
    cards: dict[int, Card] = field(default_factory=dict)
    by_room = replicated.Index(cards, "room")
    by_author = replicated.Index(cards, "author")

    @replicated.command
    def add(self, room: int, count: int) -> None:
        for key in range(len(self.cards), len(self.cards) + count):
            self.cards[key] = Card(room, f"user {key % _AUTHORS}", f"the text of card {key}")

    @replicated.query
    def page(self, room: int) -> list[Card]:
        return list(self.by_room(room, reverse=True, limit=50).values())


def measure_indexes(directory: str, counts: Sequence[int]) -> Iterator[Row]:
    """Yield a row for each number of items."""
    for count in counts:
        path = {"PYTHONPATH": str(ROOT)}
        with ZLayer(f"{directory}/{count}", application=f"{__name__}:Board", variables=path) as cluster:
            cluster.wait_ready()
            yield {"items": count, **_calls(cluster, count // _PER_ROOM), **_start(cluster)}


def _calls(cluster: ZLayer, rooms: int) -> Row:
    random, addresses = Random(0), ["{}:{}".format(*cluster.address(each)) for each in range(3)]
    with blocking.ApplicationClient(Board, addresses, timeout=_TIMEOUT) as client:
        for room in range(rooms):
            client.propose(Board.add(room, _PER_ROOM))
        page_ms = _median_ms(lambda: client.query(Board.page(random.randrange(rooms))))
        leader, meter = cluster.leader(), Meter(cluster)
        write_ms = _median_ms(lambda: client.propose(Board.add(random.randrange(rooms), 1)))
        found = {"write_ms": write_ms, "page_ms": page_ms, **meter.per_request(leader, _SAMPLES)}
    return found | {"leader_mb": memory(cluster.pid(leader)), "follower_mb": memory(cluster.pid((leader + 1) % 3))}


def _median_ms(call: Callable[[], object]) -> float:
    seconds = []
    for _ in range(_SAMPLES):
        started = time.perf_counter()
        call()
        seconds.append(time.perf_counter() - started)
    return 1000 * median(seconds)


def _start(cluster: ZLayer) -> Row:
    follower = (cluster.leader() + 1) % 3
    os.kill(cluster.pid(follower), signal.SIGTERM)
    cluster.restart(follower)
    started = time.monotonic()
    wait_for(lambda: cluster.status(follower).get("leader_id"), seconds=_TIMEOUT)
    follows_s = time.monotonic() - started
    cluster.wait_ready()
    return {"follows_s": follows_s, "ready_s": time.monotonic() - started}
