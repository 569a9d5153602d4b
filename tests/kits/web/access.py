"""A base class for tests of the API with known clients and their tokens."""

import os
import tempfile
from typing import Any

from treq.testing import StubTreq
from twisted.internet.task import Clock
from twisted.trial.unittest import SynchronousTestCase
from twisted.web.resource import Resource

from tests.kits.web.fake_node import FakeNode
from tests.kits.web.hosts import client_resource
from zlayer_consensus._access.rights import Principal, Right
from zlayer_consensus._config.clients import Clients

JSON = "application/json"


ALL = (b"",)


class Page(Resource):
    isLeaf = True

    def render(self, request: Any) -> bytes:
        return b"page"


class AccessTestCase(SynchronousTestCase):
    def setUp(self) -> None:
        temporary = tempfile.TemporaryDirectory()
        self.addCleanup(temporary.cleanup)
        self.directory = temporary.name
        self.clock = Clock()
        self.clients = Clients()
        self.node = FakeNode()

    def token(self, name: str) -> str:
        return f"{name}-{name}-token-1234567890"

    def write(self, name: str, *tokens: str, mode: int = 0o600) -> str:
        path = os.path.join(self.directory, name)
        with open(path, "w", encoding="utf-8") as file:
            file.write("\n".join(tokens) + "\n")
        os.chmod(path, mode)
        return path

    def add(self, name: str, **rights: tuple[bytes, ...]) -> None:
        found = {Right(right): prefixes for right, prefixes in rights.items()}
        self.clients.add(Principal(name, found), self.write(name, self.token(name)))

    def request(self, method: str, path: str, name: str = "", body: bytes = b"", **headers: str) -> Any:
        if name:
            headers["Authorization"] = f"Bearer {self.token(name)}"
        resource = client_resource(self.node, self.node.machine, self.clock, clients=self.clients, pages=Page())
        http: Any = StubTreq(resource)
        pending = http.request(method, "http://127.0.0.1" + path, data=body, headers={"Content-Type": JSON, **headers})
        http.flush()
        response = self.successResultOf(pending)
        if (method, path, response.code) != ("GET", "/v1/events", 200):  # the event stream never ends
            response.body = self.successResultOf(response.content())
        return response

    def code(self, method: str, path: str, name: str = "", body: bytes = b"", **headers: str) -> int:
        status: int = self.request(method, path, name, body, **headers).code
        return status
