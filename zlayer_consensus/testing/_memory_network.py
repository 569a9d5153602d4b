"""An in-process network whose delays, losses and partitions all come from one random source."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from functools import partial
from random import Random
from typing import Any

from twisted.internet.defer import CancelledError, Deferred, fail, maybeDeferred, succeed
from twisted.internet.error import ConnectionRefusedError as ConnectionRefused
from twisted.internet.interfaces import IDelayedCall, IReactorTime
from twisted.logger import Logger
from twisted.python.failure import Failure
from zope.interface import implementer

from .._access.admission import TimeBudget
from ..errors import ConsensusError, InvalidMessage, PeerUnreachable
from ..network import (
    PROTOCOL_VERSION,
    ClientStream,
    Envelope,
    HasRaftService,
    INetwork,
    IRaftService,
    MakeStream,
    Progress,
    RpcReply,
    RpcRequest,
    ServerStream,
    StreamPool,
    decode_request,
    decode_response,
    encode_error,
    encode_reply,
    encode_request,
    raft_service_of,
    request_frame_limits,
    request_limits,
)
from ..raft import VoteRequest
from ._connections import Enter, Handshake, Medium, Socket

_FRAME_LIMITS = request_frame_limits(request_limits())
_IDLE_TIMEOUT = 50.0
"""The default of :class:`~zlayer_consensus.network.StreamNetwork`."""

_log = Logger()


@dataclass
class Link:
    """The settings of the link from one address to another, for requests and replies. They can be changed at any time.

    On a stream, messages keep their order, and what is lost or held back is sent again, as in TCP. ``duplicate`` and
    ``reply_loss`` only affect single requests.

    :param delay: the shortest and the longest delay in seconds. It is drawn for each message, so messages may overtake
        each other.
    :param loss: the probability that a message is lost.
    :param duplicate: the probability that a request is executed twice. The caller gets the first reply.
    :param reply_loss: the probability that a request is executed and its reply lost.
    :param cut: whether all messages are lost.
    :param straggle: the probability that a message is delayed further, by up to ``straggle_delay`` seconds.
    :param clogged: whether messages are held back until :meth:`MemoryNetwork.unclog`.
    :param hangs: whether name resolution for the target hangs: calls time out without sending anything.
    :param rejects: whether a firewall refuses single requests and new streams. Open streams keep working.
    :param max_bytes: larger requests, and larger frames of a stream, are lost, as on a link with a wrong MTU; 0 for no
        limit.
    :param bandwidth: the bytes per second that all streams on this link share; 0 for no limit.
    :param retransmit_delay: seconds after which a stream sends a lost packet again. It doubles after each loss, up to
        16 times this value.
    """

    delay: tuple[float, float] = (0.0, 0.0)
    loss: float = 0.0
    duplicate: float = 0.0
    reply_loss: float = 0.0
    cut: bool = False
    straggle: float = 0.0
    straggle_delay: float = 0.0
    clogged: bool = False
    hangs: bool = False
    rejects: bool = False
    max_bytes: int = 0
    bandwidth: float = 0.0
    retransmit_delay: float = 0.2


_ITSELF = Link()
"""The link from a machine to itself, which never loses or delays a message."""


def _at_once(call: Callable[..., object], *args: Any) -> None:
    call(*args)


class MemoryNetwork:
    """Connects the nodes of a test. ``clock`` delivers the messages, in an order that ``random`` determines.

    Each node calls its peers through the :class:`~zlayer_consensus.network.INetwork` that :meth:`endpoint` returns
    for its address, and serves requests through the service that was attached to this address. An address without a
    service refuses requests like a closed port. If a message is lost, the caller notices only by its timeout, and a
    request that has timed out may still be executed.

    :param clock: drives all deliveries and timeouts.
    :param random: draws delays, losses and duplicates.
    :param streams: whether calls use the streams of :class:`~zlayer_consensus.network.StreamNetwork`, over simulated
        connections. Otherwise, and until a stream is open, each call is a single request.
    :param connect_timeout: as for :class:`~zlayer_consensus.network.StreamNetwork`.
    """

    def __init__(
        self, clock: IReactorTime, random: Random, *, streams: bool = False, connect_timeout: float = 5.0
    ) -> None:
        self.clock = clock
        self.default = Link()
        """The settings of all links that have none of their own."""
        self.watch: Callable[[str, str, str, Any], object] | None = None
        """An observer, called as ``watch(kind, source, target, message)``. ``kind`` is ``request`` when a request is
        sent, ``execute`` when it arrives, and ``reply`` or ``error`` when the response is sent. ``source`` is always
        the address of the caller.
        """
        self.sent: Callable[[str], object] = lambda _: None
        """Called with the sender's address just after a request or a response was sent."""
        self.latest = clock.seconds()
        """The arrival time of the last message in transit, not counting those that are held back."""
        self.tap: Callable[[str, Envelope, RpcRequest], object] | None = None
        """Called with the address of the called node, the envelope and the request, when a request arrives."""
        self.request: Any = None
        """The request that belongs to the response in the current call of ``watch``."""
        self.addressee = 0
        """The id of the node that :attr:`request` was addressed to."""
        self.disturbed = 0
        """How many requests and replies were lost, held back, duplicated or delayed."""
        self._random = random
        self._links: dict[tuple[str, str], Link] = {}
        self._cuts: set[tuple[str, str]] = set()
        self._held: dict[tuple[str, str], list[Callable[[], object]]] = {}
        self.aliases: dict[str, str] = {}
        """Addresses that are redirected to other addresses, like a DNS name that points to a new machine."""
        self._services: dict[str, tuple[IRaftService, Enter]] = {}
        self._callers: dict[tuple[str, str], Envelope] = {}
        """By source and target: the envelope of the last single request, whose connection stays open."""
        self._endpoints: dict[str, _Endpoint] = {}
        self._calls: dict[_Call, None] = {}
        self._streams = streams
        self._connect_timeout = connect_timeout
        self._medium = Medium(clock, self._occupy, self._delay, self._carries, self._travel, self._sent)
        self._sockets = self._medium.sockets
        self._busy_until: dict[tuple[str, str], float] = {}
        """When each link with limited bandwidth has sent the packets in its queue."""
        self._budget = TimeBudget(clock)

    def endpoint(self, address: str, clock: IReactorTime | None = None, enter: Enter = _at_once) -> INetwork:
        """Return the network as seen from ``address``, always the same object until it is stopped.

        :param clock: the clock of the caller, for its timeouts; by default that of the network.
        :param enter: delivers responses inside the caller's process.
        """
        endpoint = self._endpoints.get(address)
        if endpoint is None or endpoint.stopped:
            endpoint = self._endpoints[address] = _Endpoint(self, address, clock or self.clock, enter)
        return endpoint

    def attach(self, address: str, service: HasRaftService | IRaftService, enter: Enter = _at_once) -> None:
        """Send requests for ``address`` to this node or service. Replaces an earlier one.

        :param enter: delivers requests inside the service's process.
        """
        self.detach(address)
        self._services[address] = raft_service_of(service), enter

    def serves(self, address: str) -> bool:
        """Return whether an address has a service."""
        return address in self._services

    def detach(self, address: str, *, silent: bool = False) -> None:
        """Remove the service of an address: calls that it is executing fail, and their replies are dropped.

        :param silent: let these calls time out instead, and do not notify the nodes that this one has called,
            as after a power loss, when nothing resets the connections.
        """
        for call in self._close(address, silent):
            call.enter(call.reset)

    def _close(self, address: str, silent: bool) -> list[_Call]:
        if self._services.pop(address, None) is None:
            return []
        for source, target in [pair for pair in self._callers if address in pair]:
            envelope = self._callers.pop((source, target))
            if source == address and not silent:  # after the messages that are on their way
                delay = self._settings(source, target).delay[1]
                self.clock.callLater(delay, self._caller_left, source, target, envelope)
        self._close_sockets(address, silent, is_server=True)
        return [] if silent else [each for each in self._calls if each.target == address and each.delivered]

    def _close_sockets(self, address: str, silent: bool, *, is_server: bool) -> None:
        for socket in [each for each in self._sockets if (each.address, each.is_server) == (address, is_server)]:
            if silent:
                socket.reset()
            else:
                socket.loseConnection()

    def _caller_left(self, source: str, target: str, envelope: Envelope) -> None:
        if self._passes(source, target):
            self._connection_closed(source, target, envelope)

    def _connection_closed(self, source: str, target: str, envelope: Envelope) -> None:
        """Notify the service at ``target`` if that was its last connection from ``source``."""
        attached = self._services.get(target)
        pair = (source, target)
        has_stream = any(each.is_server and each.ends == pair for each in self._sockets)
        if attached is not None and not has_stream and pair not in self._callers:
            attached[1](attached[0].disconnected, envelope)

    def sever(self, source: str, target: str, *, silent: bool = False) -> None:
        """Reset the connections that ``source`` has made to ``target``. Both ends notice at once.

        :param silent: let the streams lose all data from now on instead, as when a NAT has forgotten them. New
            connections work.
        """
        for socket in [each for each in self._sockets if each.ends == (source, target)]:
            socket.forgotten = socket.peer.forgotten = True
            if not silent:
                socket.reset()
        if not silent:
            for call in self._calls:
                if (call.source, call.target) == (source, target) and call.delivered:
                    self.clock.callLater(0, call.enter, call.reset)
            if (envelope := self._callers.pop((source, target), None)) is not None:
                self.clock.callLater(0, self._connection_closed, source, target, envelope)

    def kill(self, address: str, *, silent: bool = False) -> None:
        """Kill the process at an address: its service is removed, and its own calls never fire.

        May be called from inside this process: its callers are notified in a later call of the clock.

        :param silent: see :meth:`detach`.
        """
        for call in self._close(address, silent):
            self.clock.callLater(0, call.enter, call.reset)
        endpoint = self._endpoints.pop(address, None)
        if endpoint is not None:
            endpoint.killed = True
            for call in [each for each in self._calls if each.source == address]:
                call.forget()
            self._close_sockets(address, silent, is_server=False)
            _ = endpoint.stop()

    def link(self, source: str, target: str) -> Link:
        """Return the mutable settings of one direction of a link. They start as a copy of the defaults."""
        pair = (source, target)
        if pair not in self._links:
            self._links[pair] = Link(**vars(self.default))
        return self._links[pair]

    def _settings(self, source: str, target: str) -> Link:
        found = self._links.get((source, target))
        if found is None:
            found = _ITSELF if source == target else self.default
        return found

    def cut(self, source: str, target: str) -> None:
        """Lose all messages from ``source`` to ``target``, but not in the other direction."""
        self._cuts.add((source, target))

    def partition(self, *groups: Iterable[str]) -> set[tuple[str, str]]:
        """Lose all messages between addresses of different groups, in both directions. Earlier cuts stay.

        :returns: the pairs ``(source, target)`` that were cut, for :meth:`reconnect`.
        """
        sets = [set(group) for group in groups]
        pairs = {(a, b) for one in sets for other in sets if one is not other for a in one for b in other}
        self._cuts |= pairs
        return pairs

    def heal(self, *addresses: str) -> None:
        """Undo all cuts and partitions, or those that concern one of ``addresses``. The settings of links stay."""
        self._cuts = {pair for pair in self._cuts if addresses and not set(addresses) & set(pair)}

    def reconnect(self, pairs: Iterable[tuple[str, str]]) -> None:
        """Undo the cuts of these pairs ``(source, target)``."""
        self._cuts.difference_update(pairs)

    def reset_link(self, source: str, target: str) -> None:
        """Give one direction of a link the default settings again, and deliver the messages that were held back."""
        self._links.pop((source, target), None)
        self._release(source, target)

    def restore(self) -> None:
        """Undo all cuts, and the settings of all links; deliver the messages that were held back."""
        self._cuts.clear()
        for source, target in list(self._links):
            self.reset_link(source, target)

    def clog(self, source: str, target: str) -> None:
        """Hold back all messages from ``source`` to ``target`` from now on."""
        self.link(source, target).clogged = True

    def unclog(self, source: str, target: str) -> None:
        """Deliver the messages that were held back, in a random order, and hold back no more."""
        self.link(source, target).clogged = False
        self._release(source, target)

    def _release(self, source: str, target: str) -> None:
        for arrive in self._held.pop((source, target), []):
            self._deliver(source, target, arrive)

    def _travel(self, source: str, target: str, arrive: Callable[[], object]) -> None:
        """Deliver a message, unless it is lost."""

        def here() -> None:
            link = self._settings(source, target)
            if link.clogged:
                self.disturbed += 1
                self._held.setdefault((source, target), []).append(here)
            elif self._passes(source, target):
                arrive()

        self._deliver(source, target, here)

    def _deliver(self, source: str, target: str, arrive: Callable[[], object]) -> None:
        self.clock.callLater(self._delay(source, target), arrive)

    def _sent(self, address: str) -> None:
        self.sent(address)

    def _occupy(self, source: str, target: str, size: int) -> float:
        """Queue a packet of a stream on a link; return the seconds until it has left."""
        link = self._settings(source, target)
        if not link.bandwidth:
            return 0.0
        now = self.clock.seconds()
        left_at = max(now, self._busy_until.get((source, target), now)) + size / link.bandwidth
        self._busy_until[source, target] = left_at
        self.latest = max(self.latest, left_at + link.delay[1])
        return left_at - now

    def _carries(self, source: str, target: str, size: int) -> bool:
        """Decide whether a packet of a stream arrives, which is a part of a frame of ``size`` bytes."""
        link = self._settings(source, target)
        if link.clogged or 0 < link.max_bytes < size:
            self.disturbed += 1
            return False
        return self._passes(source, target)

    def _passes(self, source: str, target: str) -> bool:
        """Decide whether a message arrives. Called on arrival, so that a cut also affects messages in transit."""
        link = self._settings(source, target)
        if link.cut or (source, target) in self._cuts:
            self.disturbed += 1
            return False
        return not self._happens(link.loss)

    def _happens(self, probability: float) -> bool:
        happens = probability > 0 and self._random.random() < probability
        self.disturbed += happens
        return happens

    def _delay(self, source: str, target: str, retransmission: int = 0) -> float:
        """Draw the seconds until a message arrives.

        :param retransmission: it is sent only after this multiple of the link's ``retransmit_delay``.
        """
        link = self._settings(source, target)
        low, high = link.delay
        delay = low if low == high else self._random.uniform(low, high)
        if self._happens(link.straggle):
            delay += self._random.uniform(0.0, link.straggle_delay)
        delay += retransmission * link.retransmit_delay
        self.latest = max(self.latest, self.clock.seconds() + delay)
        return delay

    def _listener(self, source: str, target: str) -> tuple[IRaftService, Enter] | None:
        """Return the service that a new connection reaches, and its process; None if the connection is refused."""
        attached = self._services.get(target)
        if attached is None or self._settings(source, target).rejects:
            return None
        return _WatchedService(self, source, target, attached[0]), attached[1]

    def _execute(self, source: str, target: str, frame: tuple[Envelope, Any], done: _Call) -> None:
        """Execute a single request that has arrived, and send the response back."""
        listener = self._listener(source, target)
        if listener is None:
            # The refusal can be lost like any other message. Another copy of the request may still be executed.
            refused = PeerUnreachable(target, "the connection was refused", sent=done.copies > 1, refused=True)
            self._return(source, target, done, Failure(refused))
            return

        def respond(result: Any) -> None:
            self._return(source, target, done, _as_received(result, frame[0], target))
            self.sent(target)

        done.delivered = True
        if not done.endpoint.killed:
            self._callers[source, target] = frame[0]
        service, enter = listener
        enter(lambda: maybeDeferred(_handle, service, *frame).addBoth(respond))

    def _return(self, source: str, target: str, done: _Call, result: Any) -> None:
        """Send a response from ``target`` back to ``source``."""
        if not self._happens(self._settings(source, target).reply_loss):
            self._travel(target, source, lambda: done.enter(done.finish, result))

    def _accept(self, client: Socket, target: str, envelope: Envelope) -> None:
        """Create the server's end of a connection. It starts a stream if the service admits the caller."""
        listener = self._listener(client.address, target)
        if listener is None:
            client.reset()
            raise ConnectionRefused
        service, enter = listener
        server = client.peer = Socket(self._medium, target, enter, is_server=True)
        server.peer = client

        def upgrade(_: None) -> None:
            try:
                service.admit(envelope, VoteRequest)
            except ConsensusError:
                server.loseConnection()
                return
            refuse = partial(_refuse, target)
            stream = ServerStream(service, envelope, PROTOCOL_VERSION, _FRAME_LIMITS, refuse, self.clock, self._budget)
            server.on_close = partial(self._connection_closed, client.address, target, envelope)
            server.write(b"101")
            server.switch_to(stream)

        _ = Handshake(server).received.addCallbacks(upgrade, lambda _: None)


@implementer(IRaftService)
class _WatchedService:
    """Shows the requests of one caller, and their responses, to the observers of the network."""

    def __init__(self, network: MemoryNetwork, source: str, target: str, service: IRaftService) -> None:
        self._network = network
        self._source = source
        self._target = target
        self._service = service

    def admit(self, envelope: Envelope, kind: type[RpcRequest]) -> None:
        """See :class:`~zlayer_consensus.network.IRaftService`."""
        self._service.admit(envelope, kind)

    def disconnected(self, envelope: Envelope) -> None:
        """See :class:`~zlayer_consensus.network.IRaftService`."""
        self._service.disconnected(envelope)

    def handle(self, envelope: Envelope, request: RpcRequest) -> Deferred[RpcReply]:
        """Handle a request. The result never fires if the service is detached meanwhile."""
        network = self._network
        if network.watch is not None:
            network.watch("execute", self._source, self._target, request)
        if network.tap is not None:
            network.tap(self._target, envelope, request)
        return maybeDeferred(self._service.handle, envelope, request).addBoth(self._respond, envelope, request)

    def _respond(self, result: Any, envelope: Envelope, request: RpcRequest) -> Any:
        network = self._network
        if self._is_attached() and network.watch is not None:
            network.request = request
            network.addressee = envelope.target_id
            network.watch("error" if isinstance(result, Failure) else "reply", self._source, self._target, result)
        return result if self._is_attached() else Deferred()  # `watch` may have killed the process

    def _is_attached(self) -> bool:
        return self._network._services.get(self._target, (None,))[0] is self._service


def _handle(service: IRaftService, envelope: Envelope, request: RpcRequest) -> Deferred[RpcReply]:
    """Pass a request to a service, after a round trip through the wire codec."""
    try:
        frame = decode_request(*encode_request(envelope, request))
    except InvalidMessage:
        _log.failure("Node {sender} sent an invalid message", sender=envelope.sender_id)
        raise
    return service.handle(frame.envelope, frame.message)


def _refuse(target: str, failure: Failure, _name: str = "", body: bytes | None = None) -> tuple[int, bytes]:
    """Encode an error of a service, and log it if it is a bug.

    :param body: the request, if it was invalid.
    """
    error = failure.value
    assert error is not None
    if body is not None or not isinstance(error, ConsensusError):
        _log.failure("The service at {address} failed; its caller gets an unknown outcome", failure, address=target)
    return encode_error(error)


def _as_received(result: Any, envelope: Envelope, target: str) -> Any:
    """Return a reply or an error after a round trip through the wire codec."""
    if isinstance(result, Failure):
        name = ""
        (status, body) = _refuse(target, result)
    else:
        status = 200
        (name, body) = encode_reply(envelope, result)
    try:
        return decode_response(name, status, body, address=target, envelope=envelope)
    except ConsensusError:
        return Failure()


class _Call:
    """A single request. Its Deferred fires once: with the reply, or an error after a timeout, a crash or a stop."""

    def __init__(self, network: MemoryNetwork, endpoint: _Endpoint, target: str, timeout: float) -> None:
        self.endpoint = endpoint
        self.source = endpoint.address
        self.target = target
        self.enter = endpoint.enter
        self.delivered = False
        self.sent = True
        """Whether the request may have arrived."""
        self.copies = 1
        """How many copies of the request were sent."""
        self.result: Deferred[RpcReply] = Deferred(self._cancelled)
        self._calls = network._calls
        self._calls[self] = None
        self._timeout: IDelayedCall = endpoint.clock.callLater(timeout, self._late, timeout)

    def _late(self, timeout: float) -> None:
        if self.sent:
            self.endpoint.suspect(self.target, self.endpoint.clock.seconds() - timeout)
        self.fail(f"no reply within {timeout:g} s")

    def reset(self) -> None:
        """Fail because the peer's machine has closed the connection."""
        self.finish(Failure(PeerUnreachable(self.target, "the connection was lost", sent=True, refused=True)))

    def fail(self, reason: str) -> None:
        """Fail with ``PeerUnreachable``."""
        self.finish(Failure(PeerUnreachable(self.target, reason, sent=self.sent)))

    def finish(self, result: Any) -> None:
        """Fire with ``result``, unless the call has ended before."""
        if self not in self._calls:
            return
        self.forget()
        self.result.callback(result)

    def forget(self) -> None:
        """Drop the call without firing its Deferred."""
        self._calls.pop(self, None)
        if self._timeout.active():
            self._timeout.cancel()

    def _cancelled(self, result: Deferred[RpcReply]) -> None:
        self.forget()
        result.errback(CancelledError())


@implementer(INetwork)
class _Endpoint:
    """The network as one node sees it."""

    def __init__(self, network: MemoryNetwork, address: str, clock: IReactorTime, enter: Enter) -> None:
        self.stopped = False
        self.killed = False
        self.address = address
        self.clock = clock
        self.enter = enter
        self._network = network
        self._pool = StreamPool(
            clock,
            call_single=self._call_single,
            connect=self._connect,
            died=self.suspect,
            connect_timeout=network._connect_timeout,
            idle_timeout=_IDLE_TIMEOUT,
        )

    def call(
        self, address: str, envelope: Envelope, request: RpcRequest, timeout: float, progress: Progress | None = None
    ) -> Deferred[RpcReply]:
        """Send one RPC."""
        network = self._network
        source = self.address
        address = network.aliases.get(address, address)
        if self.stopped:
            return fail(PeerUnreachable(address, "this network was stopped", sent=False))
        if network.watch is not None:
            network.watch("request", source, address, request)
            if self.stopped:  # `watch` has killed this process
                return fail(PeerUnreachable(address, "this network was stopped", sent=False))
        if not network._streams:
            return self._call_single(address, envelope, request, timeout, progress)
        reply = self._pool.call(address, envelope, request, timeout, progress)
        return reply.addBoth(lambda result: Deferred() if self.killed else result)

    def _call_single(
        self, address: str, envelope: Envelope, request: RpcRequest, timeout: float, _progress: Progress | None
    ) -> Deferred[RpcReply]:
        """Send a request that arrives all at once."""
        network = self._network
        source = self.address
        done = _Call(network, self, address, timeout)
        link = network._settings(source, address)
        if link.hangs:
            done.sent = False
            network.disturbed += 1
            return done.result
        if network._happens(link.duplicate):
            done.copies = 2
        if link.max_bytes and len(encode_request(envelope, request)[1]) > link.max_bytes:
            network.disturbed += 1
            return done.result
        for _ in range(done.copies):
            network._travel(source, address, lambda: network._execute(source, address, (envelope, request), done))
        network.sent(source)
        return done.result

    async def _connect(self, address: str, envelope: Envelope, make_stream: MakeStream) -> ClientStream:
        socket = Socket(self._network._medium, self.address, self.enter, is_server=False)
        self._network._accept(socket, address, envelope)
        handshake = Handshake(socket)
        socket.write(b"GET")
        await handshake.received
        stream = make_stream(PROTOCOL_VERSION)
        socket.switch_to(stream)
        return stream

    def suspect(self, address: str, silent_since: float) -> None:
        """Check the streams to a peer, because a connection to it has died."""
        self._pool.suspect(address, silent_since)

    def transport(self, address: str) -> str:
        """Return ``memory``."""
        return "memory"

    def stop(self) -> Deferred[None]:
        """Fail the calls in flight."""
        if not self.stopped:
            self.stopped = True
            for call in [each for each in self._network._calls if each.source == self.address]:
                call.fail("this network was stopped")
            self._pool.stop()
        return succeed(None)
