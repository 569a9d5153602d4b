"""A program in a real follower makes thousands of calls at once, while its leader is killed."""

from __future__ import annotations

import json
import os
import signal
from dataclasses import dataclass
from typing import Any

import pytest
from twisted.internet.defer import gatherResults
from twisted.web.resource import Resource
from twisted.web.server import NOT_DONE_YET

import zlayer_consensus as zc
from tests.kits.applications.functions import function_application
from tests.kits.real_nodes.processes import WAIT_TIMEOUT, ProcessesTestCase

CALLS = 8000
JSON = {"Content-Type": "application/json"}


@dataclass(frozen=True)
class Note(zc.Command[int]):
    number: int


@dataclass(frozen=True)
class Notes(zc.Query[list[int]]):
    pass


def apply(numbers: list[int], note: Note) -> int:
    numbers.append(note.number)
    return len(numbers)


def query(numbers: list[int], _notes: Notes) -> list[int]:
    return list(numbers)


class Burst(Resource):
    """POST makes the calls, kills the process in its body when the first has ended, and responds with all results."""

    isLeaf = True

    def __init__(self, node: Any) -> None:
        super().__init__()
        self._node = node

    def render_POST(self, request: Any) -> int:
        leader_pid = int(request.content.read())
        calls = [self._node.propose(Note(number), timeout=4 * WAIT_TIMEOUT) for number in range(CALLS)]

        def kill_leader(result: int) -> int:
            os.kill(leader_pid, signal.SIGKILL)
            return result

        def respond(results: list[Any]) -> None:
            request.write(json.dumps(results).encode())
            request.finish()

        _ = calls[0].addCallback(kill_leader)
        _ = gatherResults([each.addErrback(str) for each in calls]).addCallback(respond)
        return NOT_DONE_YET


TYPES = zc.declare_raft_types(Note, int, client_queries=Notes)
application = function_application(list[int](), apply, TYPES, query=query, resource=Burst)


@pytest.mark.slow
class OrderTests(ProcessesTestCase):
    async def test_calls_at_a_follower_take_effect_once_and_in_order_although_the_leader_is_killed(self) -> None:
        cluster = self.new_cluster(application=f"{__name__}:application")
        cluster.start(3)
        await cluster.wait_ready(timeout=WAIT_TIMEOUT)
        leader = await cluster.leader()
        follower, other = set(cluster.nodes) - {leader}
        process = cluster.nodes[leader].process
        _, _, body = await cluster.request(follower, "POST", "/app", body=b"%d" % process.pid, timeout=4 * WAIT_TIMEOUT)
        self.assertEqual(json.loads(body), list(range(1, CALLS + 1)))
        self.assertEqual(process.wait(WAIT_TIMEOUT), -signal.SIGKILL)
        _, _, body = await cluster.request(other, "POST", "/v1/calls/Notes", body=b"{}", headers=JSON)
        self.assertEqual(json.loads(body)["result"], list(range(CALLS)))
