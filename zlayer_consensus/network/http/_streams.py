"""The client side of the default transport: streams, with single requests as the fallback."""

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
from .._messages import IdentifyRequest, ProbeRequest
from .._schema import ENDPOINT_OF
from ..interfaces import Envelope, INetwork, Progress, RpcReply, RpcRequest
from ..stream._client import ClientStream
from ..stream._server import SILENCE_TIMEOUT
from ._client import HttpNetwork
from ._upgrade import ClientUpgrade

__all__ = ["StreamNetwork"]

_SHORTEST_DELAY: Final = 1.0
_LONGEST_DELAY: Final = 64.0
"""Bounds of the seconds between attempts to open a stream. The delay doubles after each failure."""
_LOG_AT_DELAY: Final = 8.0
"""The delay at which the failure is logged. Earlier failures are normal while a peer starts or stops."""
_MAX_LINKS: Final = 4096

_log = Logger("zlayer_consensus.network")


@attrs.define(eq=False)
class _Link:
    """The state of one lane to one peer."""

    stream: ClientStream | None = None
    attempt: Deferred[None] | None = None
    """The pending attempt to open a stream."""
    next_at: float = -math.inf
    """When the next attempt may start."""
    delay: float = _SHORTEST_DELAY


@implementer(INetwork)
class StreamNetwork(HttpNetwork):
    """Calls peers over streams: one connection for each kind of traffic to a peer, which carries all its calls.

    This needs a fraction of the CPU time of one HTTP request per call. A stream is opened by an HTTP upgrade request to
    the peer's :func:`~zlayer_consensus.raft_service_resource`. Calls never wait for that: until the stream is open,
    they are sent as single requests, as in :class:`~zlayer_consensus.HttpNetwork`. If the peer or a proxy in front of
    it refuses the upgrade, single requests stay in use, and the upgrade is retried at increasing intervals of up to a
    minute.

    The parameters are those of :class:`~zlayer_consensus.HttpNetwork`.
    """

    def __init__(self, reactor: Any, **settings: Any) -> None:
        super().__init__(reactor, **settings)
        self._links: dict[tuple[str, str], _Link] = {}
        """Keyed by address and lane. Contains only peers that have responded."""
        self._streams: set[ClientStream] = set()
        self._next_check = math.inf
        self._timer: IDelayedCall | None = None
        """One timer for all calls on all streams."""

    def call(
        self, address: str, envelope: Envelope, request: RpcRequest, timeout: float, progress: Progress | None = None
    ) -> Deferred[RpcReply]:
        """Send one RPC; see :class:`~zlayer_consensus.network.INetwork`."""
        lane = ENDPOINT_OF[type(request)].lane
        link = self._links.get((address, lane))
        if link is not None and link.stream is not None and link.stream.serves(envelope):
            return link.stream.call(envelope, request, timeout, progress)
        reply = super().call(address, envelope, request, timeout, progress)
        if isinstance(request, ProbeRequest):
            return reply  # each needs a new connection
        if isinstance(request, IdentifyRequest):
            return reply  # a node serves this even before it joins the cluster, when it accepts no streams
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
            stream.abort("this network was stopped")
        if self._timer is not None and self._timer.active():
            self._timer.cancel()
        return super().stop()

    def _reached(self, reply: RpcReply, address: str, lane: str, envelope: Envelope) -> RpcReply:
        """Try to open a stream, now that the peer has replied to a single request."""
        if not self._stopped:
            if len(self._links) >= _MAX_LINKS:
                self._links = {key: link for key, link in self._links.items() if link.stream or link.attempt}
            link = self._links.setdefault((address, lane), _Link())
            if link.stream is not None and link.stream.serves(envelope):
                return reply  # the stream was opened while this request was in flight
            if link.attempt is None and self._clock.seconds() >= link.next_at:
                if link.stream is not None:  # to another node at this address, or in another cluster
                    link.stream.retire()
                    link.stream = None
                attempt = Deferred.fromCoroutine(self._open_stream(link, address, envelope))
                link.attempt = None if attempt.called else attempt
                _ = attempt.addTimeout(2 * self._connect_timeout, self._clock).addErrback(self._refused, link, address)
        return reply

    async def _open_stream(self, link: _Link, address: str, envelope: Envelope) -> None:
        peer = self._peer(address)
        stream = ClientStream(
            address,
            envelope,
            peer.version,
            seconds=self._clock.seconds,
            ping_timeout=min(self._connect_timeout, SILENCE_TIMEOUT / 2),
            idle_timeout=self._idle_timeout,
            due=self._schedule_check,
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
        self._schedule_check(self._clock.seconds() + self._idle_timeout)

    def _refused(self, failure: Failure, link: _Link, address: str) -> None:
        """Back off before the next attempt. Single requests are used in the meantime."""
        link.attempt = None
        if failure.check(CancelledError) and self._stopped:
            return
        link.next_at = self._clock.seconds() + link.delay
        if link.delay == _LOG_AT_DELAY:
            text = "{address} accepts no stream, so requests to it take more processor time: {reason}"
            _log.info(text, address=address, reason=reason_of(failure))
        link.delay = min(2 * link.delay, _LONGEST_DELAY)

    def _ended(self, link: _Link, address: str, stream: ClientStream) -> None:
        self._streams.discard(stream)
        if link.stream is stream:
            link.stream = None
            if stream.has_responded:
                link.delay = _SHORTEST_DELAY
            else:
                self._refused(Failure(ConnectionError("it was closed before the first reply")), link, address)

    def _died(self, address: str, silent_since: float) -> None:
        self._endpoints.close_idle(self._peer(address).uri)  # the pools only notice their own connections
        self._suspect(address, silent_since)

    def _suspect(self, address: str, silent_since: float) -> None:
        super()._suspect(address, silent_since)
        for (other, _), link in list(self._links.items()):
            if other == address and link.stream is not None:
                link.stream.suspect(silent_since)

    def _schedule_check(self, due: float) -> None:
        """Schedule a check of the streams' timeouts no later than ``due``."""
        if due < self._next_check:
            self._next_check = due
            seconds = max(0.0, due - self._clock.seconds())
            if self._timer is not None and self._timer.active():
                self._timer.reset(seconds)  # a cancelled call would stay in the reactor's heap until it is due
            else:
                self._timer = self._clock.callLater(seconds, self._check_streams)

    def _check_streams(self) -> None:
        self._next_check = math.inf
        now = self._clock.seconds()
        self._schedule_check(min((stream.check_timeouts(now) for stream in list(self._streams)), default=math.inf))
