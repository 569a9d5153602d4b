"""Base classes for tests of the HTTP API, against a fake node or real ones."""

import json
from typing import Any

from treq.testing import StubTreq
from twisted.internet.task import Clock
from twisted.python.failure import Failure
from twisted.trial.unittest import SynchronousTestCase

from tests.kits.simulated_nodes.node_cluster import NodeCluster
from tests.kits.web.fake_node import FakeNode
from tests.kits.web.hosts import PLAIN, client_resource
from zlayer_consensus import Application
from zlayer_consensus.errors import (
    DeadlineExceeded,
    MembershipRefused,
    NodeStopped,
    OutcomeUnknown,
    Overloaded,
    PeerUnreachable,
)

JSON = {"Content-Type": "application/json", "X-ZLayer-Errors": "native"}


class Response:
    """An HTTP response with its complete body."""

    def __init__(self, response: Any, body: bytes) -> None:
        self.status = response.code
        self.body = body
        self.length = response.length
        self._headers = response.headers

    def header(self, name: str) -> str | None:
        values = self._headers.getRawHeaders(name)
        return None if values is None else str(values[0])

    @property
    def json(self) -> Any:
        return json.loads(self.body)


class ApiTestCase(SynchronousTestCase):
    """Base class for tests of the client API."""

    application: Application = PLAIN

    def setUp(self) -> None:
        self.clock = Clock()
        self.node = FakeNode(self.application, self.clock)
        self.serve()

    def serve(self) -> None:
        self.resource = client_resource(self.node, self.node.application, clock=self.clock)
        self.http: Any = StubTreq(self.resource)  # its methods are created at run time

    def request(
        self, method: str, path: str, body: bytes | None = None, headers: dict[str, str] | None = None
    ) -> Response:
        headers = JSON if headers is None else headers
        pending = self.http.request(method, "http://127.0.0.1" + path, data=body, headers=headers)
        self.http.flush()
        raw = self.successResultOf(pending)
        response = Response(raw, self.successResultOf(raw.content()))
        # Every response must have a correct Content-Length, and must not be chunked.
        if method != "HEAD":
            self.assertEqual(response.length, len(response.body))
        return response

    def request_json(self, method: str, path: str, value: Any) -> Response:
        return self.request(method, path, json.dumps(value).encode(), JSON)

    def assert_error(self, response: Response, status: int, code: str) -> dict[str, Any]:
        """Assert a JSON error with this status and code, and return its attributes."""
        self.assertEqual((response.status, response.json["code"]), (status, code), response.body)
        self.assertEqual(response.header("content-type"), "application/json")
        self.assertEqual(set(response.json) - {"kind"}, {"code", "message", "attributes"})
        self.assertTrue(response.json["message"])
        attributes: dict[str, Any] = response.json["attributes"]
        return attributes

    def assert_node_errors_are_mapped(self, method: str, path: str, body: bytes | None = None) -> None:
        """Assert that a route responds to each error of the node with its HTTP status."""
        for error, status in (
            (OutcomeUnknown("the reply was lost"), 504),
            (Overloaded("proposals", 10), 429),
            (NodeStopped(RuntimeError("disk")), 503),
            (DeadlineExceeded("propose", 5.0), 503),
            (MembershipRefused("in_progress", "another one"), 409),
            (PeerUnreachable("h:1", "refused", False), 502),
        ):
            self.node.failure = error
            response = self.request(method, path, body)
            attributes = self.assert_error(response, status, error.code)
            self.assertEqual(attributes, error.attributes())
            retry = "1" if status in (429, 503) else None
            self.assertEqual(response.header("Retry-After"), retry)

    def assert_unexpected_exception_is_hidden(self, method: str, path: str) -> None:
        """Assert that a route logs an unexpected exception, and responds without its details."""
        self.node.failure = KeyError("secret")
        response = self.request(method, path)
        self.assert_error(response, 500, "internal")
        self.assertNotIn(b"secret", response.body)
        self.assertEqual(len(self.flushLoggedErrors(KeyError)), 1)


class ClusterApiTestCase(SynchronousTestCase):
    """The API on real nodes, connected by an in-memory network."""

    application: Application = PLAIN

    def setUp(self) -> None:
        self.cluster = self.make_cluster()
        self.leader = self.cluster.bootstrap(1, 2, 3).node_id
        self.follower = min({1, 2, 3} - {self.leader})
        self.http: dict[int, Any] = {}
        for node_id, node in self.cluster.nodes.items():
            self.http[node_id] = StubTreq(client_resource(node, self.application, clock=self.cluster.clock))

    def make_cluster(self) -> NodeCluster:
        return NodeCluster(self)

    def request(self, node_id: int, method: str, path: str, body: bytes = b"", headers: Any = None) -> Response:
        pending = self.http[node_id].request(method, "http://127.0.0.1" + path, data=body, headers=headers or JSON)
        results: list[Any] = []
        _ = pending.addBoth(results.append)

        def has_response() -> bool:
            self.http[node_id].flush()
            return bool(results)

        self.cluster.until(has_response)
        self.assertNotIsInstance(results[0], Failure)
        return Response(results[0], self.successResultOf(results[0].content()))
