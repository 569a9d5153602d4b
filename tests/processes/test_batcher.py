"""A thousand callers in a real follower share a ``Batcher``, while its leader is killed."""

from __future__ import annotations

import json
from dataclasses import dataclass, field
from typing import Any

import pytest
from twisted.internet.defer import Deferred, gatherResults
from twisted.web.resource import Resource
from twisted.web.server import NOT_DONE_YET

import zlayer_consensus as zc
from tests.kits.real_nodes.processes import WAIT_TIMEOUT, ProcessesTestCase

CALLERS = 1000
PAGE_SIZE = 10_000
JSON = {"Content-Type": "application/json"}


@dataclass(frozen=True)
class NoteMany(zc.Command[list[int]]):
    numbers: list[int]


@dataclass(frozen=True)
class Page(zc.Query[list[int]]):
    start: int


@dataclass
class Notes:
    numbers: list[int] = field(default_factory=list)


def apply(notes: Notes, command: NoteMany) -> list[int]:
    """Append the numbers, and return their positions."""
    start = len(notes.numbers)
    notes.numbers += command.numbers
    return list(range(start, len(notes.numbers)))


def query(notes: Notes, page: Page) -> list[int]:
    return notes.numbers[page.start : page.start + PAGE_SIZE]


class Load(Resource):
    """POST starts the callers, and responds when all are busy. GET responds with the outcome of each number.

    Each caller notes the next number as soon as it has a result. They stop a few rounds after the leader has changed.
    """

    isLeaf = True

    def __init__(self, node: zc.ConsensusNode[NoteMany]) -> None:
        from twisted.internet import reactor

        super().__init__()
        clock: Any = reactor
        self._node = node
        self._note = zc.Batcher(lambda numbers: node.propose(NoteMany(numbers), timeout=2 * WAIT_TIMEOUT), clock=clock)
        self._outcomes: list[int | str] = []
        self._busy: Deferred[None] = Deferred()

    async def _call(self, first_leader: int | None) -> None:
        rounds_left = 3
        while rounds_left:
            number = len(self._outcomes)
            self._outcomes.append("pending")
            if number == 3 * CALLERS:
                self._busy.callback(None)

            try:
                self._outcomes[number] = await self._note(number)
            except zc.ConsensusError as error:
                self._outcomes[number] = str(error)
                return
            if self._node.leader_id not in (first_leader, None):
                rounds_left -= 1

    def render_POST(self, request: Any) -> int:
        _ = self._busy.addCallback(lambda _: request.finish())
        callers = [Deferred.fromCoroutine(self._call(self._node.leader_id)) for _ in range(CALLERS)]
        self._ended = gatherResults(callers)
        return NOT_DONE_YET

    def render_GET(self, request: Any) -> int:
        def respond(_results: object) -> None:
            request.write(json.dumps(self._outcomes).encode())
            request.finish()

        _ = self._ended.addCallback(respond)
        return NOT_DONE_YET


application = zc.Application(
    lambda: zc.FunctionStateMachine(Notes(), apply),
    name="notes",
    types=zc.declare_raft_types(NoteMany, client_queries=Page),
    query=query,
    resource=Load,
)


@pytest.mark.slow
class BatcherTests(ProcessesTestCase):
    async def test_each_acknowledged_item_takes_effect_once_and_in_order_although_the_leader_is_killed(self) -> None:
        cluster = self.new_cluster(application=f"{__name__}:application")
        cluster.start(3)
        await cluster.wait_ready(timeout=WAIT_TIMEOUT)
        leader = await cluster.leader()
        follower, other = set(cluster.nodes) - {leader}

        await cluster.request(follower, "POST", "/app", timeout=WAIT_TIMEOUT)
        cluster.kill(leader)
        _, _, body = await cluster.request(follower, "GET", "/app", timeout=3 * WAIT_TIMEOUT)
        positions = json.loads(body)
        self.assertGreater(len(positions), 5 * CALLERS)
        self.assertEqual(positions, list(range(len(positions))))

        stored: list[int] = []
        for start in range(0, len(positions) + 1, PAGE_SIZE):
            page = json.dumps({"start": start}).encode()
            _, _, body = await cluster.request(other, "POST", "/v1/calls/Page", body=page, headers=JSON)
            stored += json.loads(body)["result"]
        self.assertEqual(stored, positions)
