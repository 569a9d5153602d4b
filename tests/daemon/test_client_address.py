"""Tests for a node's check that it is the server at its advertised client address."""

from __future__ import annotations

import json
from types import SimpleNamespace
from typing import Any

from treq.testing import RequestTraversalAgent
from twisted.internet.defer import Deferred
from twisted.internet.task import Clock
from twisted.logger import capturedLogs
from twisted.trial.unittest import SynchronousTestCase
from twisted.web.iweb import IRequest
from twisted.web.resource import Resource

from tests.kits.web.fake_node import FakeNode
from tests.kits.web.hosts import client_resource
from zlayer_consensus._access.rights import Principal
from zlayer_consensus._config.clients import Clients
from zlayer_consensus._http import reason_of
from zlayer_consensus.daemon._client_address import _who_serves


class _FixedResponse(Resource):
    isLeaf = True

    def __init__(self, status: int, body: bytes) -> None:
        super().__init__()
        self._status, self._body = status, body

    def render(self, request: IRequest) -> bytes:
        request.setResponseCode(self._status)
        request.setHeader(b"content-length", b"%d" % len(self._body))
        return self._body


class ClientAddressCheckTests(SynchronousTestCase):
    def check(self, status: int, body: bytes) -> str:
        agent: Any = RequestTraversalAgent(_FixedResponse(status, body))
        checking = Deferred.fromCoroutine(_who_serves(agent, "10.0.0.1:8001", "aa", Clock()))
        agent.flush()
        return self.successResultOf(checking)

    def test_no_problem_is_reported_if_the_address_reaches_this_node(self) -> None:
        self.assertEqual(self.check(200, json.dumps({"id": 1, "incarnation": "aa"}).encode()), "")

    def test_address_check_identifies_the_node_when_clients_need_tokens(self) -> None:
        """The node authenticates with a token that it issues to itself, and that has no rights."""
        node, clients = FakeNode(), Clients()
        clients.add(Principal("somebody", {}), certificate="somebody")
        token = clients.issue_token(Principal("this node", {}))
        incarnation = node.metrics().incarnation
        for expected, problem in ((incarnation, ""), ("bb", "node 1 responds there")):
            agent: Any = RequestTraversalAgent(client_resource(node, node.application, Clock(), clients=clients))
            with capturedLogs() as logs:
                checking = Deferred.fromCoroutine(_who_serves(agent, "10.0.0.1:8001", expected, Clock(), token))
                agent.flush()
            self.assertEqual((self.successResultOf(checking), logs), (problem, []))

    def test_server_that_never_responds_is_reported_as_a_timeout(self) -> None:
        clock = Clock()
        agent: Any = SimpleNamespace(request=lambda *_: Deferred())
        checking = Deferred.fromCoroutine(_who_serves(agent, "10.0.0.1:8001", "aa", clock))
        clock.advance(60)
        self.assertEqual(reason_of(self.failureResultOf(checking)), "there was no response in time")

    def test_another_node_at_the_address_is_reported(self) -> None:
        body = json.dumps({"id": 2, "incarnation": "bb"}).encode()
        self.assertEqual(self.check(200, body), "node 2 responds there")

    def test_another_kind_of_server_at_the_address_is_reported(self) -> None:
        """A 404 for the status path comes from something other than a client listener, such as a peer listener."""
        self.assertEqual(self.check(404, b"nothing here"), "another kind of server responds there")

    def test_responses_that_may_come_from_a_proxy_are_not_reported(self) -> None:
        for status in (301, 401, 403, 429, 503):
            self.assertEqual(self.check(status, b""), "")
