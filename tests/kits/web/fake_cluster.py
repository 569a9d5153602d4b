"""The HTTP interface of a fake node at three addresses, in memory, for tests of clients."""

from typing import Any

from treq.testing import RequestTraversalAgent
from twisted.internet.defer import Deferred, fail
from twisted.internet.error import ConnectionLost, ConnectionRefusedError
from twisted.internet.task import Clock
from twisted.python.failure import Failure
from twisted.trial.unittest import SynchronousTestCase
from twisted.web.client import ResponseNeverReceived
from twisted.web.iweb import IAgent
from twisted.web.resource import Resource
from zope.interface import implementer

from tests.kits.applications.keys import KEYS
from tests.kits.web.fake_node import FakeNode
from tests.kits.web.hosts import PLAIN, client_resource
from tests.kits.web.keys_clients import KeysClient
from zlayer_consensus import Application
from zlayer_consensus.client import ClusterClient
from zlayer_consensus.daemon._api._web._errors import ErrorResponses
from zlayer_consensus.daemon._assembly import Recovering
from zlayer_consensus.errors import ConsensusError

ONE, TWO, THREE = (f"10.0.0.{each}:8000" for each in (1, 2, 3))
TUNNEL = "127.0.0.1:9000"


class Canned(Resource):
    """Gives every request the same response."""

    isLeaf = True

    def __init__(self, status: int, body: bytes) -> None:
        super().__init__()
        self._status, self._body = status, body

    def render(self, request: Any) -> bytes:
        request.setResponseCode(self._status)
        return self._body


@implementer(IAgent)
class FakeCluster:
    """An HTTP agent for a cluster with three addresses, each of which can be made to fail in its own way.

    All addresses lead to one node, which takes the id that belongs to the address, because it makes no difference to
    the client which member executes a request.
    """

    def __init__(self, node: FakeNode, clock: Clock) -> None:
        self._agent = RequestTraversalAgent(client_resource(node, node.application, clock=clock))
        self._node = node
        self.other = FakeNode(node.application)
        """A node of another cluster, which responds at the addresses in ``foreign``."""
        self.other.cluster_id = b"o" * 16
        self._other_agent = RequestTraversalAgent(client_resource(self.other, self.other.application, clock=clock))
        self.foreign: set[str] = set()
        self.statuses = 0
        """How often the status was requested."""
        self._recovering: Any = RequestTraversalAgent(Recovering(ErrorResponses(None)))
        self.down: set[str] = set()
        self.starting: set[str] = set()
        self.silent: set[str] = set()
        self.losing_responses: set[str] = set()
        """Addresses that execute a request, but drop the connection before responding, except for the status."""
        self._replacing: set[str] = set()
        self._replaced_target = ""
        self._replacement: Any = self._recovering
        self.requests: list[tuple[str, str]] = []
        """Address, and method and path, of the requests that are not for the status."""

    def replace_responses(self, status: int, body: bytes, *addresses: str, target: str = "") -> None:
        """Make addresses respond as a broken proxy does; by default all of them.

        :param target: the start of the paths that are affected. By default, all but that of the status are.
        """
        self._replacing, self._replaced_target = set(addresses or (ONE, TWO, THREE)), target
        self._replacement = RequestTraversalAgent(Canned(status, body))

    def flush(self) -> None:
        """Deliver pending data, and the requests that follow from it."""
        for _ in range(4):
            self._agent.flush()
            self._recovering.flush()
            self._other_agent.flush()
            self._replacement.flush()

    def request(self, method: bytes, uri: bytes, headers: Any = None, bodyProducer: Any = None) -> Deferred[Any]:
        """Respond or fail, as configured for the address."""
        address, _, target = uri.decode().removeprefix("http://").partition("/")
        if target == "v1/status":
            self.statuses += 1
        else:
            self.requests.append((address, f"{method.decode()} /{target}"))
        if address in self.starting:
            refused: Deferred[Any] = self._recovering.request(method, uri, headers, bodyProducer)
            return refused
        if address in self.down:
            return fail(ConnectionRefusedError())
        if address in self.silent:
            if bodyProducer is not None:
                bodyProducer.startProducing(Sink())
            return Deferred()
        is_affected = f"/{target}".startswith(self._replaced_target) if self._replaced_target else target != "v1/status"
        if address in self._replacing and is_affected:
            if bodyProducer is not None:
                bodyProducer.startProducing(Sink())
            replaced: Deferred[Any] = self._replacement.request(b"GET", uri)
            return replaced
        agent = self._other_agent if address in self.foreign else self._agent
        self._node.node_id = {TWO: 2, THREE: 3}.get(address, 1)
        response: Deferred[Any] = agent.request(method, uri, headers, bodyProducer)
        agent.flush()
        if address in self.losing_responses and target != "v1/status":
            return response.addCallback(lambda _: Failure(ResponseNeverReceived([Failure(ConnectionLost())])))
        return response


class Sink:
    def write(self, data: bytes) -> None:
        """Drop the data."""


class ClientTestCase(SynchronousTestCase):
    application: Application = PLAIN

    def setUp(self) -> None:
        self.clock = Clock()
        self.node = FakeNode(self.application)
        self.cluster = FakeCluster(self.node, self.clock)
        self.client = self.make(ONE, TWO, THREE)

    def make(self, *addresses: str, **options: Any) -> ClusterClient:
        return ClusterClient(self.clock, addresses, agent=self.cluster, **options)

    def result(self, waiting: Deferred[Any], seconds: float = 0.0) -> Any:
        """Advance the clock by ``seconds``, and return the result of the Deferred."""
        self.wait(seconds)
        return self.successResultOf(waiting)

    def error(self, kind: type[ConsensusError], waiting: Deferred[Any], seconds: float = 0.0) -> Any:
        self.wait(seconds)
        return self.failureResultOf(waiting, kind).value

    def wait(self, seconds: float) -> None:
        self.cluster.flush()
        for _ in range(round(seconds / 0.05)):
            self.clock.advance(0.05)
            self.cluster.flush()

    def addresses(self) -> list[str]:
        return [address for address, _ in self.cluster.requests]


class KeysClientTestCase(ClientTestCase):
    application = KEYS
    client: KeysClient

    def make(self, *addresses: str, **options: Any) -> KeysClient:
        return KeysClient(self.clock, addresses, agent=self.cluster, **options)
