"""A cluster of one node on the private reactor, for tests of the clients without Twisted."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from tests.kits.system import free_ports
from zlayer_consensus import Application, InitialMember, node_service
from zlayer_consensus._adapters.reactor import private_reactor


@contextmanager
def served(
    application: Application[Any, Any, Any], directory: Path | None = None, peer: str = "", **options: Any
) -> Iterator[str]:
    """Run a node, and provide its client address. By default, it has a new directory and any peer address."""
    reactor = private_reactor()
    free, client = (f"127.0.0.1:{port}" for port in free_ports(2))
    with TemporaryDirectory() as new:
        members = [InitialMember(1, peer or free, client)]
        service = reactor.call(
            lambda: node_service(1, members, directory or new, application, reactor=reactor, **options)
        )
        reactor.call(service.startService)
        try:
            yield client
        finally:
            reactor.call(service.stopService)
