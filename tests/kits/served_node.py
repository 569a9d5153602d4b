"""A cluster of one node on the private reactor, for tests of the clients without Twisted."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from tempfile import TemporaryDirectory
from typing import Any

from zlayer_consensus import Application, InitialMember, node_service
from zlayer_consensus._bridge.reactor import private_reactor
from zlayer_consensus.demo._local_cluster import free_ports


@contextmanager
def served(application: Application[Any, Any, Any]) -> Iterator[str]:
    """Run a node, and provide its client address."""
    reactor = private_reactor()
    peer, client = (f"127.0.0.1:{port}" for port in free_ports(2))
    with TemporaryDirectory() as directory:
        members = [InitialMember(1, peer, client)]
        service = reactor.call(lambda: node_service(1, members, directory, application, reactor=reactor))
        reactor.call(service.startService)
        try:
            yield client
        finally:
            reactor.call(service.stopService)
