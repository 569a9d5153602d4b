"""A base class for tests of the HTTP API, against a fake node."""

import json
from typing import Any
from urllib.parse import quote

from treq.testing import StubTreq
from twisted.internet.task import Clock
from twisted.trial.unittest import SynchronousTestCase

from tests.kits.fake_node import FakeNode
from zlayer_consensus.daemon.api._resource import client_resource
from zlayer_consensus.kv import KeyValueMachine

JSON = {"Content-Type": "application/json", "X-ZLayer-Errors": "native"}


class Answer:
    """A response, read to its end."""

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
    """Base class for tests of the client interface."""

    def setUp(self) -> None:
        self.clock = Clock()
        self.node = FakeNode(KeyValueMachine(), self.clock)
        self.serve()

    def serve(self) -> None:
        self.resource = client_resource(self.node, self.node.machine, clock=self.clock)
        self.http: Any = StubTreq(self.resource)  # its methods are made at run time

    def ask(self, method: str, path: str, body: bytes | None = None, headers: dict[str, str] | None = None) -> Answer:
        headers = JSON if headers is None else headers
        asked = self.http.request(method, "http://127.0.0.1" + path, data=body, headers=headers)
        self.http.flush()
        response = self.successResultOf(asked)
        answer = Answer(response, self.successResultOf(response.content()))
        # Not UNKNOWN_LENGTH, as it would be if the body came in chunks; and the body has no more than was said.
        if method != "HEAD":
            self.assertEqual(answer.length, len(answer.body))
        return answer

    def ask_json(self, method: str, path: str, value: Any) -> Answer:
        return self.ask(method, path, json.dumps(value).encode(), JSON)

    def expect_error(self, answer: Answer, status: int, code: str) -> dict[str, Any]:
        """An error is JSON with a code, a sentence and attributes, whatever went wrong."""
        self.assertEqual((answer.status, answer.json["code"]), (status, code), answer.body)
        self.assertEqual(answer.header("content-type"), "application/json")
        self.assertEqual(set(answer.json), {"code", "message", "attributes"})
        self.assertTrue(answer.json["message"])
        attributes: dict[str, Any] = answer.json["attributes"]
        return attributes

    def put(self, key: bytes, value: bytes) -> Answer:
        answer = self.ask("PUT", "/v1/kv/" + quote(key, safe=""), value)
        self.assertEqual(answer.status, 200, answer.body)
        return answer
