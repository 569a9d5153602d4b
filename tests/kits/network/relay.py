"""A TCP relay on the loopback interface, which stands in for a tunnel or a NAT."""

from collections.abc import Callable
from typing import Any

from twisted.internet.defer import Deferred
from twisted.internet.endpoints import TCP4ClientEndpoint, connectProtocol
from twisted.internet.protocol import Factory, Protocol, connectionDone
from twisted.internet.task import deferLater
from twisted.python.failure import Failure


class Relay(Factory):
    """Passes connections on to ``target``, a ``host:port``. Clients connect to ``address``."""

    noisy = False

    def __init__(self, reactor: Any, target: str, record: bool = False) -> None:
        self.reactor = reactor
        self.target = target
        self.ends: set[_End] = set()
        self.accepted = 0
        self.record = record
        self.recorded: list[tuple[bytearray, bytearray]] = []
        """With ``record``: what the client and the target have sent over each connection."""
        self.received: Callable[[], object] = lambda: None
        """Called for all data that passes."""
        self._port = reactor.listenTCP(0, self, interface="127.0.0.1")
        self.address = f"127.0.0.1:{self._port.getHost().port}"

    def buildProtocol(self, addr: Any) -> Protocol:
        self.accepted += 1
        return _End(self, None)

    def forget(self) -> None:
        """Drop whatever is sent over the connections that are open now. New ones work."""
        for end in self.ends:
            end.forgotten = True

    def disconnect(self) -> None:
        """Close the connections that are open now."""
        for end in list(self.ends):
            end.socket.abortConnection()

    def close(self) -> Deferred[None]:
        """Stop listening, and close all connections."""

        async def close() -> None:
            await self._port.stopListening()
            while self.ends:
                self.disconnect()
                await deferLater(self.reactor, 0.001)

        return Deferred.fromCoroutine(close())


class _End(Protocol):
    def __init__(self, relay: Relay, other: "_End | None") -> None:
        self._relay = relay
        self._other = other
        self.forgotten = False
        self.data = bytearray()

    @property
    def socket(self) -> Any:
        return self.transport

    def connectionMade(self) -> None:
        self._relay.ends.add(self)
        if self._other is None:
            self.socket.pauseProducing()
            self._other = _End(self._relay, self)
            if self._relay.record:
                self._relay.recorded.append((self.data, self._other.data))
            host, _, port = self._relay.target.rpartition(":")
            connecting = connectProtocol(TCP4ClientEndpoint(self._relay.reactor, host, int(port)), self._other)
            _ = connecting.addCallbacks(lambda _: self.socket.resumeProducing(), lambda _: self.socket.loseConnection())

    def dataReceived(self, data: bytes) -> None:
        if self._other is not None and not self.forgotten:
            self._relay.received()
            if self._relay.record:
                self.data += data
            self._other.socket.write(data)

    def connectionLost(self, reason: Failure = connectionDone) -> None:
        self._relay.ends.discard(self)
        if self._other in self._relay.ends:
            self._other.socket.loseConnection()
