"""A program in a real follower makes thousands of calls at once, while its leader is killed."""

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
from zlayer_consensus.contrib import replicated

CALLS = 8000
JSON = {"Content-Type": "application/json"}


@dataclass
class Notes(replicated.Replicated):
    numbers: list[int] = field(default_factory=list)

    @replicated.command
    def note(self, number: int) -> int:
        self.numbers.append(number)
        return len(self.numbers)

    @replicated.query
    def notes(self) -> list[int]:
        return list(self.numbers)


class Burst(Resource):
    """POST makes the calls, and responds when the first has ended. GET responds with the results of all."""

    isLeaf = True

    def __init__(self, node: Any) -> None:
        super().__init__()
        self._node = node

    def render_POST(self, request: Any) -> int:
        calls = [self._node.propose(Notes.note(number), timeout=4 * WAIT_TIMEOUT) for number in range(CALLS)]
        _ = calls[0].addBoth(lambda result: (request.finish(), result)[1])
        self._results: Deferred[list[Any]] = gatherResults([each.addErrback(str) for each in calls])
        return NOT_DONE_YET

    def render_GET(self, request: Any) -> int:
        is_over = self._results.called

        def respond(results: list[Any]) -> None:
            request.write(json.dumps({"was_over": is_over, "results": results}).encode())
            request.finish()

        _ = self._results.addCallback(respond)
        return NOT_DONE_YET


application = zc.Application(Notes, resource=Burst)


@pytest.mark.slow
class OrderTests(ProcessesTestCase):
    async def test_calls_at_a_follower_take_effect_once_and_in_order_although_the_leader_is_killed(self) -> None:
        cluster = self.new_cluster(application=f"{__name__}:application")
        cluster.start(3)
        await cluster.wait_ready(timeout=WAIT_TIMEOUT)
        leader = await cluster.leader()
        follower, other = set(cluster.nodes) - {leader}
        await cluster.request(follower, "POST", "/app", timeout=WAIT_TIMEOUT)
        cluster.kill(leader)
        _, _, body = await cluster.request(follower, "GET", "/app", timeout=4 * WAIT_TIMEOUT)
        self.assertEqual(json.loads(body), {"was_over": False, "results": list(range(1, CALLS + 1))})
        _, _, body = await cluster.request(other, "POST", "/v1/calls/notes", body=b"{}", headers=JSON)
        self.assertEqual(json.loads(body)["result"], list(range(CALLS)))
