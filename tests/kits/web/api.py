"""A base class for tests of the HTTP API, against a fake node."""

import json
from typing import Any
from urllib.parse import quote

from treq.testing import StubTreq
from twisted.internet.task import Clock
from twisted.trial.unittest import SynchronousTestCase

from tests.kits.web.fake_node import FakeNode
from tests.kits.web.hosts import client_resource
from zlayer_consensus.kv import KeyValueMachine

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

    def setUp(self) -> None:
        self.clock = Clock()
        self.node = FakeNode(KeyValueMachine(), self.clock)
        self.serve()

    def serve(self) -> None:
        self.resource = client_resource(self.node, self.node.machine, clock=self.clock)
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

    def put(self, key: bytes, value: bytes) -> Response:
        response = self.request("PUT", "/v1/kv/" + quote(key, safe=""), value)
        self.assertEqual(response.status, 200, response.body)
        return response
