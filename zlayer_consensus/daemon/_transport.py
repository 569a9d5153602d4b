"""A node's transport to its peers as one object, which listens, calls, and counts traffic."""

from __future__ import annotations

from typing import Any, Protocol

from twisted.internet.interfaces import IAddress
from twisted.web.resource import Resource

from ..network import (
    HttpNetwork,
    INetwork,
    IRaftService,
    StreamNetwork,
    Traffic,
    serve_raft,
)
from ..web import LimitedSite, SiteLimits, limited_site
from ._config import NodeConfig
from ._listen import SiteListener

__all__ = ["PeerTransport", "make_transport", "peer_site"]


class PeerTransport(Protocol):
    """Both directions of the traffic between a node and its peers. Creating one opens nothing."""

    network: INetwork
    """Calls the peers. The node stops it."""
    traffic: Traffic
    """The bytes to and from each peer, in calls of either direction."""

    def listen(self, node: IRaftService) -> IAddress:
        """Bind ``listen.peer``, and pass the peers' calls to the node; return the bound address.

        :raises AddressInUse: if the address cannot be bound.
        """

    async def close(self) -> None:
        """Stop listening, and close the connections that peers have opened. It also works without :meth:`listen`."""


def make_transport(config: NodeConfig, reactor: Any, connections: int) -> PeerTransport:
    """Return the transport that the configuration chooses.

    :param connections: the most connections that peers may open.
    """
    return _TcpTransport(config, reactor, connections)


def peer_site(reactor: Any, connections: int) -> LimitedSite:
    """Return an empty site with the limits for peers."""
    limits = SiteLimits(body_rate=0, connections=connections, clients="peers")
    return limited_site(Resource(), limits=limits, reactor=reactor)


class _TcpTransport:
    """Calls peers with streams or with HTTP requests. Its listener accepts both."""

    def __init__(self, config: NodeConfig, reactor: Any, connections: int) -> None:
        kind = {"stream": StreamNetwork, "http": HttpNetwork}[config.transport]
        network = kind(reactor, connect_timeout=config.consensus.bulk_timeout, tls=config.peer_tls)
        self.network: INetwork = network
        self.traffic = network.traffic
        self._reactor = reactor
        site = peer_site(reactor, connections)
        self._listener = SiteListener(reactor, "listen.peer", config.peer_endpoint, site, config.peer_tls)

    def listen(self, node: IRaftService) -> IAddress:
        """See :meth:`PeerTransport.listen`."""
        serve_raft(self._listener.site, node, self._reactor, self.traffic)
        return self._listener.listen()

    async def close(self) -> None:
        """See :meth:`PeerTransport.close`."""
        await self._listener.stop_listening()
        await self._listener.disconnect()
