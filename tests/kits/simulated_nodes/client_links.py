"""For the simulator's further clients: the nodes' real interfaces, and connections to them that break and stall."""

from __future__ import annotations

from collections.abc import Callable
from random import Random
from typing import Any

from twisted.internet.defer import Deferred, fail, succeed
from twisted.internet.error import ConnectionRefusedError
from twisted.internet.interfaces import IProtocol, IStreamClientEndpoint
from twisted.web.client import URI, Agent, HTTPConnectionPool
from twisted.web.iweb import IAgent, IAgentEndpointFactory
from zope.interface import implementer

from zlayer_consensus._http import LimitedSite
from zlayer_consensus.node import Application
from zlayer_consensus.testing._connections import Medium, Socket
from zlayer_consensus.testing._sites import CLIENT, Endpoint, HttpSocket, client_site
from zlayer_consensus.testing.simulation._base._context import Context
from zlayer_consensus.testing.simulation._base._time import ProcessClock
from zlayer_consensus.testing.simulation._machines._cluster import SimulatedCluster
from zlayer_consensus.testing.simulation._machines._host import Process


class Sites:
    """The site of each node's process."""

    def __init__(self, context: Context, cluster: SimulatedCluster, application: Application) -> None:
        self._context = context
        self._cluster = cluster
        self._application = application
        self._sites: dict[Process, LimitedSite] = {}
        self.accepted: list[Socket] = []
        """The nodes' ends of all connections."""

    def disconnect(self) -> None:
        """Reset all connections. A late command would keep the cluster from converging."""
        for each in self.accepted:
            each.reset()

    def addresses(self) -> list[str]:
        """Return the addresses of the machines that there are now, and of the next two."""
        return [f"10.0.0.{number}:8000" for number in range(1, len(self._cluster.hosts) + 3)]

    def find(self, host: bytes) -> Process | None:
        """Return the process that runs at an address. A machine that replaces another takes over its address."""
        number, hosts = int(host.rpartition(b".")[2]), self._cluster.hosts.values()
        return next((each.process for each in hosts if each.configured_id == number and each.process), None)

    def site(self, process: Process) -> LimitedSite:
        """Return the site of a node. Call this inside its process."""
        if process not in self._sites:
            self._sites[process] = client_site(process.node, self._application, self._context.config, process.clock)
        return self._sites[process]


@implementer(IAgentEndpointFactory)
class Link:
    """The network between one client and the nodes.

    :param clock: the clock of the client's process.
    """

    def __init__(self, context: Context, sites: Sites, clock: ProcessClock, random: Random) -> None:
        self._context = context
        self._sites = sites
        self._clock = clock
        self._random = random
        self._delay = context.config.election_timeout_min * random.choice((0.002, 0.02, 0.1))
        self._late = random.choice((0.0, 0.03, 0.1))
        """The share of packets that take up to several election timeouts."""
        self._faults = random.choice((0.0, 0.02, 0.06))
        """The share of packets at which a connection breaks, or falls silent."""

    def agent(self) -> IAgent:
        """Return an agent for the client."""
        pool = HTTPConnectionPool(self._clock)
        pool.retryAutomatically = False
        agent: IAgent = Agent.usingEndpointFactory(self._clock, self, pool)
        return agent

    def endpointForURI(self, uri: URI) -> IStreamClientEndpoint:
        """See ``IAgentEndpointFactory``."""
        return Endpoint(lambda factory: self._connect(self._sites.find(uri.host), factory))

    def _connect(self, process: Process | None, factory: Any) -> Deferred[IProtocol]:
        if process is None or not process.ready:
            return fail(ConnectionRefusedError())
        context, random = self._context, self._random

        def carries(source: str, _target: str, _size: int) -> bool:
            if self._clock.dead:
                return False
            if random.random() < self._faults:
                way = random.choice(("reset", "reset", "silent"))
                context.count(f"client connection: {way}")
                context.trace("client connection", way, source)
                if way == "silent":
                    server.forgotten = True
                else:  # the node may still get what is on its way
                    client.reset()
            return True

        def in_node(call: Callable[[], object]) -> None:
            if process.alive:
                process.clock.enter(call)
            else:
                client.reset()

        medium = Medium(
            ProcessClock(context.timeline),
            occupy=lambda *_: 0.0,
            delay=lambda *_: context.span(random) if random.random() < self._late else self._delay * random.random(),
            carries=carries,
            travel=lambda _source, _target, call: context.timeline.later(self._delay, call),
            sent=lambda _: None,
        )
        client = HttpSocket(medium, "client", self._clock.enter, is_server=False)
        server = HttpSocket(medium, "node", in_node, is_server=True)
        client.peer, server.peer = server, client
        self._sites.accepted.append(server)
        process.clock.enter(lambda: server.switch_to(self._sites.site(process).buildProtocol(CLIENT)))
        factory.noisy = False
        client.switch_to(factory.buildProtocol(CLIENT))
        return succeed(client.protocol)
