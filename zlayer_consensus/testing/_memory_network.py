"""An in-process network whose delays, losses and partitions all come from one random source."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from random import Random
from typing import Any

from twisted.internet.defer import CancelledError, Deferred, fail, maybeDeferred, succeed
from twisted.internet.interfaces import IDelayedCall, IReactorTime
from twisted.logger import Logger
from twisted.python.failure import Failure
from zope.interface import implementer

from ..errors import ConsensusError, InvalidMessage, PeerUnreachable
from ..network import (
    Envelope,
    INetwork,
    IRaftService,
    Progress,
    RpcReply,
    RpcRequest,
    decode_request,
    decode_response,
    encode_error,
    encode_reply,
    encode_request,
)
from ..network._schema import ENDPOINT_OF

_log = Logger()


@dataclass
class Link:
    """The settings of the link from one address to another, for requests and replies. They can be changed at any time.

    :param delay: the shortest and the longest delay in seconds. It is drawn for each message, so messages may overtake
        each other.
    :param loss: the probability that a message is lost.
    :param duplicate: the probability that a request is executed twice. The caller gets the first reply.
    :param reply_loss: the probability that a request is executed and its reply lost.
    :param cut: whether all messages are lost.
    :param straggle: the probability that a message is delayed further, by up to ``straggle_delay`` seconds.
    :param clogged: whether messages are held back until :meth:`MemoryNetwork.unclog`.
    :param hangs: whether name resolution for the target hangs: calls time out without sending anything.
    :param max_bytes: larger requests are lost, as on a link with a wrong MTU; 0 for no limit.
    :param streams: whether each kind of traffic shares one ordered connection for its requests and replies. After a
        lost message nothing more arrives until a call times out, which fails all calls on the connection.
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
    max_bytes: int = 0
    streams: bool = False


_ITSELF = Link()
"""The link from a machine to itself, which never loses or delays a message."""

Enter = Callable[..., object]
"""``enter(call, *args)`` runs a call inside a process: now, later, or never if the process is dead."""


def _at_once(call: Callable[..., object], *args: Any) -> None:
    call(*args)


class _Stream:
    """The connection for one kind of traffic from one address to another."""

    def __init__(self) -> None:
        self.calls: dict[_Call, None] = {}
        """The calls in flight."""
        self.stuck = False
        """Whether a message was lost, so that nothing arrives any more."""
        self._ways: dict[str, deque[_Message]] = {}
        """The messages in transit, by source address."""

    def send(self, source: str, arrive: Callable[[], object]) -> Callable[[], None]:
        """Queue a message; return a function to call after its delay, which delivers it in order."""
        way = self._ways.setdefault(source, deque())
        message = _Message(arrive)
        way.append(message)

        def here() -> None:
            message.here = True
            while way and way[0].here:
                way.popleft().arrive()

        return here

    def close(self) -> list[_Call]:
        """Drop all messages; return the calls in flight, which the caller must fail."""
        for way in self._ways.values():
            way.clear()
        return list(self.calls)


@dataclass
class _Message:
    """A message in transit on a stream."""

    arrive: Callable[[], object]
    here: bool = False


class MemoryNetwork:
    """Connects the nodes of a test. ``clock`` delivers the messages, in an order that ``random`` determines.

    Each node calls its peers through the :class:`~zlayer_consensus.network.INetwork` that :meth:`endpoint` returns
    for its address, and serves requests through the service that was attached to this address. An address without a
    service refuses requests like a closed port. If a message is lost, the caller notices only by its timeout, and a
    request that has timed out may still be executed.

    :param clock: drives all deliveries and timeouts.
    :param random: draws delays, losses and duplicates.
    """

    def __init__(self, clock: IReactorTime, random: Random) -> None:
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
        """By source and target: the envelope of the last request that has arrived."""
        self._endpoints: dict[str, _Endpoint] = {}
        self._calls: dict[_Call, None] = {}
        self._streams: dict[tuple[str, str, str], _Stream] = {}

    def endpoint(self, address: str, clock: IReactorTime | None = None, enter: Enter = _at_once) -> INetwork:
        """Return the network as seen from ``address``, always the same object until it is stopped.

        :param clock: the clock of the caller, for its timeouts; by default that of the network.
        :param enter: delivers responses inside the caller's process.
        """
        endpoint = self._endpoints.get(address)
        if endpoint is None or endpoint.stopped:
            endpoint = self._endpoints[address] = _Endpoint(self, address, clock or self.clock, enter)
        return endpoint

    def attach(self, address: str, service: IRaftService, enter: Enter = _at_once) -> None:
        """Send requests for ``address`` to this service. Replaces an earlier one.

        :param enter: delivers requests inside the service's process.
        """
        self.detach(address)
        self._services[address] = service, enter

    def serves(self, address: str) -> bool:
        """Return whether an address has a service."""
        return address in self._services

    def detach(self, address: str, *, silent: bool = False) -> None:
        """Remove the service of an address: calls that it is executing fail, and their replies are dropped.

        :param silent: let these calls time out instead, and do not notify the nodes that this one has called,
            as after a power loss, when nothing resets the connections.
        """
        for call in self._close(address, silent):
            call.enter(call.fail, "the connection was lost")

    def _close(self, address: str, silent: bool) -> list[_Call]:
        if self._services.pop(address, None) is None:
            return []
        streams = [key for key in self._streams if key[1] == address]
        for source, target in [pair for pair in self._callers if pair[0] == address]:
            envelope = self._callers.pop((source, target))
            if not silent:  # after the messages that are on their way
                delay = self._settings(source, target).delay[1]
                self.clock.callLater(delay, self._disconnected, source, target, envelope)
        if silent:
            for key in streams:
                self._streams[key].stuck = True
            return []
        lost = [call for key in streams for call in self._streams.pop(key).close()]
        return lost + [each for each in self._calls if each.target == address and each.delivered and not each.stream]

    def _disconnected(self, source: str, target: str, envelope: Envelope) -> None:
        if (attached := self._services.get(target)) is not None and self._passes(source, target):
            attached[1](attached[0].disconnected, envelope)

    def sever(self, source: str, target: str) -> None:
        """Break the streams from ``source`` to ``target``: all calls over them fail, and their messages are lost."""
        for key in [key for key in self._streams if key[:2] == (source, target)]:
            for call in self._streams.pop(key).close():
                call.enter(call.fail, "the connection was lost")

    def _forget_streams(self, source: str) -> None:
        for key in [key for key in self._streams if key[0] == source]:
            self._streams.pop(key).close()

    def kill(self, address: str, *, silent: bool = False) -> None:
        """Kill the process at an address: its service is removed, and its own calls never fire.

        May be called from inside this process: its callers are notified in a later call of the clock.

        :param silent: see :meth:`detach`.
        """
        for call in self._close(address, silent):
            self.clock.callLater(0, call.enter, call.fail, "the connection was lost")
        endpoint = self._endpoints.pop(address, None)
        if endpoint is not None:
            endpoint.stopped = True
            for call in [each for each in self._calls if each.source == address]:
                call.forget()
            self._forget_streams(address)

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

    def _travel(self, source: str, target: str, arrive: Callable[[], object], stream: _Stream | None) -> None:
        """Deliver a message, unless it is lost."""
        if stream is not None:
            arrive = stream.send(source, arrive)

        def here() -> None:
            link = self._settings(source, target)
            if link.clogged:
                self.disturbed += 1
                self._held.setdefault((source, target), []).append(here)
            elif self._passes(source, target):
                arrive()
            elif stream is not None:
                stream.stuck = True

        self._deliver(source, target, here)

    def _deliver(self, source: str, target: str, arrive: Callable[[], object]) -> None:
        delay = self._delay(source, target)
        self.latest = max(self.latest, self.clock.seconds() + delay)
        self.clock.callLater(delay, arrive)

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

    def _delay(self, source: str, target: str) -> float:
        link = self._settings(source, target)
        low, high = link.delay
        delay = low if low == high else self._random.uniform(low, high)
        if self._happens(link.straggle):
            delay += self._random.uniform(0.0, link.straggle_delay)
        return delay

    def _execute(self, source: str, target: str, frame: tuple[Envelope, Any], done: _Call) -> None:
        """Execute a request that has arrived, and send the response back."""
        attached = self._services.get(target)
        if attached is None:
            # The refusal can be lost like any other message. Another copy of the request may still be executed.
            refused = PeerUnreachable(target, "the connection was refused", sent=done.copies > 1, refused=True)
            self._return(source, target, done, Failure(refused))
            return
        done.delivered = True
        self._callers[source, target] = frame[0]
        attached[1](self._serve, source, target, frame, done, attached[0])

    def _serve(self, source: str, target: str, frame: tuple[Envelope, Any], done: _Call, service: IRaftService) -> None:
        envelope, request = frame
        if self.watch is not None:
            self.watch("execute", source, target, request)
        if self.tap is not None:
            self.tap(target, envelope, request)
        reply = maybeDeferred(_handle, service, envelope, request)

        def respond(result: Any) -> None:
            if self._services.get(target, (None,))[0] is service:
                if self.watch is not None:
                    self.request, self.addressee = request, envelope.target_id
                    self.watch("error" if isinstance(result, Failure) else "reply", source, target, result)
                    if target not in self._services:  # `watch` has killed this process
                        return
                self._return(source, target, done, _as_received(result, envelope, target))
                self.sent(target)

        _ = reply.addBoth(respond)

    def _return(self, source: str, target: str, done: _Call, result: Any) -> None:
        """Send a response from ``target`` back to ``source``."""
        lost = self._happens(self._settings(source, target).reply_loss)
        if not lost:
            self._travel(target, source, lambda: done.enter(done.finish, result), done.stream)
        elif done.stream is not None:
            done.stream.stuck = True


def _handle(service: IRaftService, envelope: Envelope, request: RpcRequest) -> Deferred[RpcReply]:
    """Pass a request to a service, after a round trip through the wire codec."""
    try:
        frame = decode_request(*encode_request(envelope, request))
    except InvalidMessage:
        _log.failure("Node {sender} sent an invalid message", sender=envelope.sender_id)
        raise
    return service.handle(frame.envelope, frame.message)


def _as_received(result: Any, envelope: Envelope, target: str) -> Any:
    """Return a reply or an error after a round trip through the wire codec."""
    if isinstance(result, Failure):
        error = result.value
        assert error is not None
        if not isinstance(error, ConsensusError):
            _log.failure("The service at {address} failed; its caller gets an unknown outcome", result, address=target)
        name, (status, body) = "", encode_error(error)
    else:
        status, (name, body) = 200, encode_reply(envelope, result)
    try:
        return decode_response(name, status, body, address=target, envelope=envelope)
    except ConsensusError:
        return Failure()


class _Call:
    """One call. Its Deferred fires once: with the reply, or with an error after a timeout, a crash or a stop."""

    def __init__(self, network: MemoryNetwork, endpoint: _Endpoint, target: str, timeout: float) -> None:
        self.source = endpoint.address
        self.target = target
        self.enter = endpoint.enter
        self.delivered = False
        self.sent = True
        """Whether the request may have arrived."""
        self.copies = 1
        """How many copies of the request were sent."""
        self.stream: _Stream | None = None
        self.result: Deferred[RpcReply] = Deferred(self._cancelled)
        self._network = network
        self._calls = network._calls
        self._calls[self] = None
        self._timeout: IDelayedCall = endpoint.clock.callLater(timeout, self._late, f"no reply within {timeout:g} s")

    def _late(self, reason: str) -> None:
        self.fail(reason)
        if self.stream is not None and self.stream.stuck:
            self._network.sever(self.source, self.target)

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
        if self.stream is not None:
            self.stream.calls.pop(self, None)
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
        self.address = address
        self.clock = clock
        self.enter = enter
        self._network = network

    def call(
        self, address: str, envelope: Envelope, request: RpcRequest, timeout: float, progress: Progress | None = None
    ) -> Deferred[RpcReply]:
        """Send one RPC. It arrives all at once."""
        network, source = self._network, self.address
        address = network.aliases.get(address, address)
        if self.stopped:
            return fail(PeerUnreachable(address, "this network was stopped", sent=False))
        if network.watch is not None:
            network.watch("request", source, address, request)
            if self.stopped:  # `watch` has killed this process
                return fail(PeerUnreachable(address, "this network was stopped", sent=False))
        done = _Call(network, self, address, timeout)
        link = network._settings(source, address)
        if link.hangs:
            done.sent = False
            network.disturbed += 1
            return done.result
        if link.streams:
            done.stream = network._streams.setdefault((source, address, ENDPOINT_OF[type(request)].lane), _Stream())
            done.stream.calls[done] = None
        elif network._happens(link.duplicate):
            done.copies = 2
        if link.max_bytes and len(encode_request(envelope, request)[1]) > link.max_bytes:
            network.disturbed += 1
            if done.stream is not None:
                done.stream.stuck = True
            return done.result
        for _ in range(done.copies):
            network._travel(
                source, address, lambda: network._execute(source, address, (envelope, request), done), done.stream
            )
        network.sent(source)
        return done.result

    def transport(self, address: str) -> str:
        """Return ``memory``."""
        return "memory"

    def stop(self) -> Deferred[None]:
        """Fail the calls in flight."""
        if not self.stopped:
            self.stopped = True
            for call in [each for each in self._network._calls if each.source == self.address]:
                call.fail("this network was stopped")
            self._network._forget_streams(self.address)
        return succeed(None)
