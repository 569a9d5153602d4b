"""The client side of the transport that nodes use: streams, and single requests where a peer accepts none."""

from __future__ import annotations

import math
from functools import partial
from typing import Any, Final

import attrs
from twisted.internet.defer import CancelledError, Deferred
from twisted.internet.interfaces import IDelayedCall
from twisted.internet.protocol import Factory
from twisted.logger import Logger
from twisted.python.failure import Failure
from zope.interface import implementer

from ...web import reason_of
from .._messages import IdentifyRequest
from .._schema import ENDPOINT_OF
from ..interfaces import Envelope, INetwork, Progress, RpcReply, RpcRequest
from ..stream._client import ClientStream
from ..stream._server import SILENCE
from ._client import HttpNetwork
from ._upgrade import ClientUpgrade

__all__ = ["StreamNetwork"]

_SHORTEST_DELAY: Final = 1.0
_LONGEST_DELAY: Final = 64.0
"""Seconds between two attempts to begin a stream. They double with each that fails."""
_TELLING_DELAY: Final = 8.0
"""The delay at which a line is logged. A peer that starts or stops refuses a few attempts before."""
_MAX_LINKS: Final = 4096

_log = Logger("zlayer_consensus.network")


@attrs.define(eq=False)
class _Link:
    """One kind of traffic to one peer."""

    stream: ClientStream | None = None
    attempt: Deferred[None] | None = None
    """Begins a stream."""
    next_at: float = -math.inf
    """When the next attempt may begin."""
    delay: float = _SHORTEST_DELAY


@implementer(INetwork)
class StreamNetwork(HttpNetwork):
    """Calls peers over streams: one connection for each kind of traffic to a peer, which carries all its calls.

    That takes a fraction of the processor time of an HTTP request for each call. A stream begins as an HTTP request to
    the peer's :func:`~zlayer_consensus.raft_service_resource`. No call waits for it: until there is a stream, calls are
    single requests, as those of :class:`~zlayer_consensus.HttpNetwork`. They stay single requests if the peer, or a
    proxy before it, accepts no stream; it is asked again at growing intervals of up to a minute.

    The parameters are those of :class:`~zlayer_consensus.HttpNetwork`.
    """

    def __init__(self, reactor: Any, **settings: Any) -> None:
        super().__init__(reactor, **settings)
        self._links: dict[tuple[str, str], _Link] = {}
        """By address and kind of traffic, for peers that have answered."""
        self._streams: set[ClientStream] = set()
        self._next_look = math.inf
        self._timer: IDelayedCall | None = None
        """The only timer of all calls over streams."""

    def call(
        self, address: str, envelope: Envelope, request: RpcRequest, timeout: float, progress: Progress | None = None
    ) -> Deferred[RpcReply]:
        """Send one RPC; see :class:`~zlayer_consensus.network.INetwork`."""
        lane = ENDPOINT_OF[type(request)].lane
        link = self._links.get((address, lane))
        if link is not None and link.stream is not None and link.stream.serves(envelope):
            return link.stream.call(envelope, request, timeout, progress)
        reply = super().call(address, envelope, request, timeout, progress)
        if isinstance(request, IdentifyRequest):
            return reply  # a node answers it also before it belongs to the cluster, and accepts no stream then
        return reply.addCallback(self._reached, address, lane, envelope)

    def transport(self, address: str) -> str:
        """Return ``stream`` if the peer has accepted one, or else ``http``."""
        streams = any(link.stream for (other, _), link in self._links.items() if other == address)
        return "stream" if streams else super().transport(address)

    def stop(self) -> Deferred[None]:
        """End all calls and close the connections; see :class:`~zlayer_consensus.network.INetwork`."""
        self._stopped = True
        for link in self._links.values():
            if link.attempt is not None:
                link.attempt.cancel()
        for stream in list(self._streams):
            stream.give_up("this network was stopped")
        if self._timer is not None and self._timer.active():
            self._timer.cancel()
        return super().stop()

    def _reached(self, reply: RpcReply, address: str, lane: str, envelope: Envelope) -> RpcReply:
        """Try to begin a stream, because the peer has answered a single request."""
        if not self._stopped:
            if len(self._links) >= _MAX_LINKS:
                self._links = {key: link for key, link in self._links.items() if link.stream or link.attempt}
            link = self._links.setdefault((address, lane), _Link())
            if link.stream is not None and link.stream.serves(envelope):
                return reply  # the stream has begun while this request was under way
            if link.attempt is None and self._clock.seconds() >= link.next_at:
                if link.stream is not None:  # to another node at this address, or in another cluster
                    link.stream.retire()
                    link.stream = None
                attempt = Deferred.fromCoroutine(self._begin(link, address, envelope))
                link.attempt = None if attempt.called else attempt
                _ = attempt.addTimeout(2 * self._connect_timeout, self._clock).addErrback(self._refused, link, address)
        return reply

    async def _begin(self, link: _Link, address: str, envelope: Envelope) -> None:
        peer = self._peer(address)
        stream = ClientStream(
            address,
            envelope,
            peer.version,
            seconds=self._clock.seconds,
            ping_timeout=min(self._connect_timeout, SILENCE / 2),
            idle_timeout=self._idle_timeout,
            due=self._look_at,
            ended=partial(self._ended, link, address),
            died=partial(self._died, address),
            traffic=self.traffic,
        )
        upgrade = ClientUpgrade(peer.uri, envelope, peer.version, stream)
        endpoints = self._endpoints.towards(envelope.target_name if self._tls else "")
        await endpoints.endpointForURI(peer.uri).connect(Factory.forProtocol(lambda: upgrade))
        await upgrade.accepted
        link.stream, link.attempt = stream, None
        self._streams.add(stream)
        self._look_at(self._clock.seconds() + self._idle_timeout)

    def _refused(self, failure: Failure, link: _Link, address: str) -> None:
        """Wait before the next attempt. Single requests do meanwhile."""
        link.attempt = None
        if failure.check(CancelledError) and self._stopped:
            return
        link.next_at = self._clock.seconds() + link.delay
        if link.delay == _TELLING_DELAY:
            text = "{address} accepts no stream, so requests to it take more processor time: {reason}"
            _log.info(text, address=address, reason=reason_of(failure))
        link.delay = min(2 * link.delay, _LONGEST_DELAY)

    def _ended(self, link: _Link, address: str, stream: ClientStream) -> None:
        self._streams.discard(stream)
        if link.stream is stream:
            link.stream = None
            if stream.answered:
                link.delay = _SHORTEST_DELAY
            else:
                self._refused(Failure(ConnectionError("it was closed before the first answer")), link, address)

    def _died(self, address: str, silent_since: float) -> None:
        self._endpoints.close_idle(self._peer(address).uri)  # the pools only notice their own connections
        self._suspect(address, silent_since)

    def _suspect(self, address: str, silent_since: float) -> None:
        super()._suspect(address, silent_since)
        for (other, _), link in list(self._links.items()):
            if other == address and link.stream is not None:
                link.stream.suspect(silent_since)

    def _look_at(self, due: float) -> None:
        """Look after the streams at this time."""
        if due < self._next_look:
            self._next_look = due
            seconds = max(0.0, due - self._clock.seconds())
            if self._timer is not None and self._timer.active():
                self._timer.reset(seconds)  # a cancelled call would burden the reactor until its time comes
            else:
                self._timer = self._clock.callLater(seconds, self._look)

    def _look(self) -> None:
        self._next_look = math.inf
        now = self._clock.seconds()
        self._look_at(min((stream.look(now) for stream in list(self._streams)), default=math.inf))
