"""Base classes for tests of the API with known clients and their tokens."""

import json
import os
import tempfile
from collections.abc import Callable
from functools import partial
from typing import Any

from treq.testing import StubTreq
from twisted.internet.task import Clock
from twisted.trial.unittest import SynchronousTestCase
from twisted.web.resource import Resource

import zlayer_consensus as zc
from tests.kits.web.fake_node import FakeNode
from tests.kits.web.hosts import PLAIN, client_resource, host_of
from zlayer_consensus._access.rights import Principal, Right
from zlayer_consensus._config.clients import Clients
from zlayer_consensus.daemon._api import _resource
from zlayer_consensus.daemon._api._monitoring._status import find_problems
from zlayer_consensus.testing import Cluster

JSON = "application/json"


ALL = (b"",)


class Page(Resource):
    isLeaf = True

    def render(self, request: Any) -> bytes:
        return b"page"


class AccessTestCase(SynchronousTestCase):
    application: zc.Application = PLAIN

    def setUp(self) -> None:
        temporary = tempfile.TemporaryDirectory()
        self.addCleanup(temporary.cleanup)
        self.directory = temporary.name
        self.clock = Clock()
        self.clients = Clients()
        self.node = FakeNode(self.application)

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
        resource = client_resource(self.node, self.node.application, self.clock, clients=self.clients, pages=Page())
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


class HostTestCase(AccessTestCase):
    def start(self, application: zc.Application, **settings: Any) -> None:
        self.add("writer", read=ALL, write=ALL)
        self.add("monitor")
        config = zc.ConsensusConfig(**settings)
        self.cluster = cluster = Cluster(application, config=config)
        self.addCleanup(cluster.close)
        self.serve(cluster.wait_for_leader() % 3 + 1, application, config)

    def serve(self, node_id: int, application: zc.Application, config: zc.ConsensusConfig) -> None:
        node = self.cluster.node(node_id)
        self.host = host_of(node, application, self.cluster.clock, config=config, clients=self.clients)
        node.serving.add_check(partial(find_problems, self.host.listener.components))
        self.http: Any = StubTreq(_resource.client_resource(self.host))

    def start_with(self, setup: Callable[[zc.Host], None]) -> None:
        self.start(self.application.replace(setup=setup))

    def send(self, method: str, path: str, name: str = "writer", body: bytes = b"") -> tuple[int, bytes]:
        headers = {"Authorization": f"Bearer {self.token(name)}", "Content-Type": JSON}
        pending = self.http.request(method, f"http://127.0.0.1{path}", data=body, headers=headers)
        self.cluster.advance(1.5)  # longer than metrics are cached
        self.http.flush()
        response = self.successResultOf(pending)
        return response.code, self.successResultOf(response.content())

    def json(self, method: str, path: str, name: str = "writer", body: bytes = b"") -> Any:
        return json.loads(self.send(method, path, name, body)[1])
