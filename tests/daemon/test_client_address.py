"""A node looks who serves clients at the address that it gives them."""

from __future__ import annotations

import json
from typing import Any

from treq.testing import RequestTraversalAgent
from twisted.internet.defer import Deferred
from twisted.internet.task import Clock
from twisted.logger import capturedLogs
from twisted.trial.unittest import SynchronousTestCase
from twisted.web.iweb import IRequest
from twisted.web.resource import Resource

from tests.kits.fake_node import FakeNode
from zlayer_consensus.daemon._client_address import _who_serves
from zlayer_consensus.daemon.api._resource import client_resource
from zlayer_consensus.daemon.config._clients import Clients
from zlayer_consensus.kv import Client


class _Answers(Resource):
    isLeaf = True

    def __init__(self, status: int, body: bytes) -> None:
        super().__init__()
        self._status, self._body = status, body

    def render(self, request: IRequest) -> bytes:
        request.setResponseCode(self._status)
        request.setHeader(b"content-length", b"%d" % len(self._body))
        return self._body


class WhoServesTests(SynchronousTestCase):
    def found(self, status: int, body: bytes) -> str:
        agent: Any = RequestTraversalAgent(_Answers(status, body))
        asked = Deferred.fromCoroutine(_who_serves(agent, "10.0.0.1:8001", "aa", Clock()))
        agent.flush()
        return self.successResultOf(asked)

    def test_this_node(self) -> None:
        self.assertEqual(self.found(200, json.dumps({"id": 1, "incarnation": "aa"}).encode()), "")

    def test_this_node_if_clients_need_tokens(self) -> None:
        """It has a token for itself, with which it can see its status and nothing else."""
        node, clients = FakeNode(), Clients()
        clients.add(Client("somebody", {}), certificate="somebody")
        token = clients.issue_token(Client("this node", {}))
        incarnation = node.metrics().incarnation
        for expected, problem in ((incarnation, ""), ("bb", "node 1 responds there")):
            agent: Any = RequestTraversalAgent(client_resource(node, node.machine, Clock(), clients=clients))
            with capturedLogs() as logs:
                asked = Deferred.fromCoroutine(_who_serves(agent, "10.0.0.1:8001", expected, Clock(), token))
                agent.flush()
            self.assertEqual((self.successResultOf(asked), logs), (problem, []))

    def test_another_node(self) -> None:
        body = json.dumps({"id": 2, "incarnation": "bb"}).encode()
        self.assertEqual(self.found(200, body), "node 2 responds there")

    def test_no_client_interface(self) -> None:
        """A node's listener for peers, for example."""
        self.assertEqual(self.found(404, b"nothing here"), "another kind of server responds there")

    def test_a_proxy_is_not_judged(self) -> None:
        for status in (301, 401, 403, 429, 503):
            self.assertEqual(self.found(status, b""), "")
