"""A node's transport to its peers as one object, which listens, calls, and counts traffic."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Protocol

from twisted.internet.address import IPv4Address, IPv6Address
from twisted.internet.defer import Deferred, maybeDeferred, succeed
from twisted.internet.error import CannotListenError
from twisted.internet.interfaces import IAddress
from twisted.python.failure import Failure

from ..errors import AddressInUse
from ..network import Envelope, HttpNetwork, INetwork, IRaftService, ITransport, StreamNetwork, Traffic, raft_site
from ..node import describe
from ._config._model import NodeConfig
from ._process._listen import SiteListener


class PeerTransport(Protocol):
    """Both directions of the traffic between a node and its peers. Creating one opens nothing."""

    network: INetwork
    """Calls the peers. The node stops it."""
    traffic: Traffic | None
    """The bytes to and from each peer, in calls of either direction; None if they are not counted."""

    def listen(self, node: IRaftService) -> IAddress | None:
        """Bind ``listen.peer``, and pass the peers' calls to the node; return the bound address, if it is known.

        :raises AddressInUse: if the address cannot be bound.
        """

    async def listening(self) -> None:
        """Wait until :meth:`listen` has taken effect.

        :raises AddressInUse: if it has failed.
        """

    async def close(self) -> None:
        """Stop listening, and close the connections that peers have opened. It also works without :meth:`listen`."""


def make_transport(config: NodeConfig, reactor: Any, connections: int) -> PeerTransport:
    """Return the transport that the configuration chooses.

    :param connections: the maximum number of connections that peers may open.
    """
    if config.transport == "quic":
        return _QuicTransport(config, reactor, connections)
    return _TcpTransport(config, reactor, connections, {"stream": StreamNetwork, "http": HttpNetwork}[config.transport])


class OwnTransport:
    """A transport that the program has supplied. Its methods may take time, fail or hang."""

    traffic: Traffic | None = None

    def __init__(self, transport: ITransport, config: NodeConfig, reactor: Any) -> None:
        self.network: INetwork = transport
        self._transport = transport
        self._config = config
        self._reactor = reactor
        self._listening: Deferred[object] = succeed(None)
        self._error: AddressInUse | None = None
        self._listens = False

    def listen(self, node: IRaftService) -> None:
        """See :meth:`PeerTransport.listen`."""
        self._listening = self._call(self._transport.listen, node, self._config.peer_endpoint)
        _ = self._listening.addBoth(self._listened)
        if self._error is not None:
            raise self._error

    def _listened(self, result: object) -> None:
        if isinstance(result, Failure) and result.value is not None:
            self._error = AddressInUse("listen.peer", self._config.peer_endpoint, describe(result.value))
        else:
            self._listens = True

    async def listening(self) -> None:
        """See :meth:`PeerTransport.listening`."""
        await self._listening
        if self._error is not None:
            raise self._error

    async def close(self) -> None:
        """See :meth:`PeerTransport.close`."""
        self._listening.cancel()
        if self._listens:
            await self._call(self._transport.stop_listening)

    def _call(self, method: Callable[..., Any], *arguments: object) -> Deferred[object]:
        def late(_result: object, seconds: float) -> None:
            raise TimeoutError(f"{method.__name__} of the transport has not ended within {seconds:g} s")

        calling: Deferred[object] = maybeDeferred(method, *arguments)
        return calling.addTimeout(self._config.consensus.bulk_timeout, self._reactor, late)


class _TcpTransport:
    """Calls peers with streams or with HTTP requests. Its listener accepts both."""

    def __init__(self, config: NodeConfig, reactor: Any, connections: int, kind: type[HttpNetwork]) -> None:
        network = kind(
            reactor, connect_timeout=config.consensus.bulk_timeout, tls=config.peer_tls, wan=config.consensus.wan
        )
        self.network: INetwork = network
        self.traffic: Traffic | None = network.traffic
        self._reactor = reactor
        self._config = config
        self._connections = connections
        self._listener: SiteListener | None = None

    def listen(self, node: IRaftService) -> IAddress:
        """See :meth:`PeerTransport.listen`."""
        config, reactor = self._config, self._reactor
        site = raft_site(
            node,
            reactor,
            connections=self._connections,
            traffic=self.traffic,
            wan=config.consensus.wan,
            on_disconnect=self._disconnected,
        )
        self._listener = SiteListener(reactor, "listen.peer", config.peer_endpoint, site, config.peer_tls)
        return self._listener.listen()

    async def listening(self) -> None:
        """Do nothing: :meth:`listen` has bound the port."""

    def _disconnected(self, caller: Envelope) -> None:
        """Do nothing: the caller has no other connections than those over TCP."""

    async def close(self) -> None:
        """See :meth:`PeerTransport.close`."""
        if self._listener is not None:
            await self._listener.stop_listening()
            await self._listener.disconnect()


class _QuicTransport(_TcpTransport):
    """Calls peers over QUIC where it can. It also listens at the UDP port with the number of the TCP port."""

    def __init__(self, config: NodeConfig, reactor: Any, connections: int) -> None:
        from ..network import quic  # needs an extra

        super().__init__(config, reactor, connections, quic.QuicNetwork)
        self._listen_udp = quic.QuicListener
        self._udp: quic.QuicListener | None = None

    def listen(self, node: IRaftService) -> IAddress:
        """See :meth:`PeerTransport.listen`."""
        bound, tls = super().listen(node), self._config.peer_tls
        assert isinstance(bound, IPv4Address | IPv6Address) and tls is not None  # the configuration ensures both
        try:
            self._udp = self._listen_udp(node, self._reactor, bound.port, bound.host, tls=tls, traffic=self.traffic)
        except CannotListenError as error:
            reason = f"{error.socketError.strerror} (the UDP port, for QUIC)"
            raise AddressInUse("listen.peer", self._config.peer_endpoint, reason) from None
        return bound

    def _disconnected(self, caller: Envelope) -> None:
        if self._udp is not None:
            self._udp.disconnect(caller)

    async def close(self) -> None:
        """See :meth:`PeerTransport.close`."""
        await super().close()
        if self._udp is not None:
            await self._udp.close()
