"""The streams of one node to its peers: when they are opened, used and closed."""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable, Iterator
from functools import partial
from typing import Final

import attrs
from twisted.internet.defer import CancelledError, Deferred
from twisted.internet.defer import TimeoutError as TimedOut
from twisted.internet.interfaces import IDelayedCall, IReactorTime
from twisted.logger import Logger
from twisted.python.failure import Failure

from ..._http import reason_of
from ..._util.backoff import backoff
from ...errors import PeerUnreachable
from .._endpoints import ENDPOINT_OF
from .._interfaces import Envelope, Progress, RpcReply, RpcRequest
from .._messages import IdentifyReply, IdentifyRequest, ProbeRequest
from ._client import ClientStream
from ._frames import Traffic
from ._server import SILENCE_TIMEOUT

MakeStream = Callable[[int], ClientStream]
"""Returns an unconnected stream for a version of the protocol."""

_SHORTEST_DELAY: Final = 1.0
_LONGEST_DELAY: Final = 64.0
"""Bounds of the seconds between attempts to open a stream. The delay doubles after each failure."""
_LOG_AT_DELAY: Final = 8.0
"""The delay at which the failure is logged. Earlier failures are normal while a peer starts or stops."""
_MAX_LINKS: Final = 4096
_KEPT_OPEN_LANES: Final = ("control", "append", "forward")
"""The lanes that an election and the writes after it need."""
_WAITING_LANE: Final = "query"
"""The lane whose calls wait for their stream to open, if the peer has accepted streams for other lanes. Its use begins
with many calls at once. As single requests, each would need a TLS handshake, and both nodes would miss heartbeats."""

_log = Logger("zlayer_consensus.network")


@attrs.define(eq=False)
class _Link:
    """The state of one lane to one peer."""

    stream: ClientStream | None = None
    bypassed: bool = True
    """Whether a call was sent without a stream, and none has been opened since."""
    attempt: Deferred[None] | None = None
    """The pending attempt to open a stream."""
    next_at: float = -math.inf
    """When the next attempt may start."""
    delays: Iterator[float] = attrs.Factory(lambda: backoff(_SHORTEST_DELAY, _LONGEST_DELAY))


class StreamPool:
    """Keeps one stream for each lane to each peer. Until a stream is open, calls are sent as single requests.

    :param clock: monotonic time.
    :param call_single: sends a request without a stream, like :meth:`INetwork.call`.
    :param connect: called with an address, an envelope and a :data:`MakeStream`; returns the stream once the peer has
        accepted it. It may be cancelled.
    :param died: called with the address and the start of the silence when a stream has stopped responding. It should
        call :meth:`suspect`.
    :param connect_timeout, idle_timeout: see :class:`~zlayer_consensus.HttpNetwork`.
    :param traffic: counts the bytes.
    :param identify_singly: whether an :class:`IdentifyRequest` never uses a stream, whose frames carry no proof.
    :param keep_open: whether each reply of a member to an :class:`IdentifyRequest` opens the streams that elections
        and writes need, or keeps them open.
    :param refusal: the log line for a peer at which several attempts have failed, with ``address`` and ``reason``.
    """

    def __init__(
        self,
        clock: IReactorTime,
        *,
        call_single: Callable[[str, Envelope, RpcRequest, float, Progress | None], Deferred[RpcReply]],
        connect: Callable[[str, Envelope, MakeStream], Awaitable[ClientStream]],
        died: Callable[[str, float], object],
        connect_timeout: float,
        idle_timeout: float,
        traffic: Traffic | None = None,
        keep_open: bool = False,
        identify_singly: bool = False,
        refusal: str = "{address} accepts no stream, so requests to it take more processor time: {reason}",
    ) -> None:
        self.on_end: Callable[[ClientStream], object] = lambda _stream: None
        """Called with each stream that has ended."""
        self._refusal = refusal
        self._clock = clock
        self._call_single = call_single
        self._connect = connect
        self._died = died
        self._connect_timeout = connect_timeout
        self._idle_timeout = idle_timeout
        self._traffic = traffic
        self._keeps_open = keep_open
        self._identifies_singly = identify_singly
        self._stopped = False
        self._links: dict[tuple[str, str], _Link] = {}
        """Keyed by address and lane. Contains only peers that have responded."""
        self._logged: set[str] = set()
        """The addresses whose refusal has been logged, for any lane, since they last accepted a stream."""
        self._streams: dict[ClientStream, None] = {}  # ordered, so that simulated runs are reproducible
        self._next_check = math.inf
        self._timer: IDelayedCall | None = None
        """One timer for all calls on all streams."""

    def call(
        self, address: str, envelope: Envelope, request: RpcRequest, timeout: float, progress: Progress | None = None
    ) -> Deferred[RpcReply]:
        """Send one RPC; see :class:`~zlayer_consensus.network.INetwork`."""
        reply = self._send(address, envelope, request, timeout, progress)
        if self._keeps_open and isinstance(request, IdentifyRequest) and envelope.target_incarnation:
            return _on_reply(reply, partial(self._keep_open, address, envelope))
        return reply

    def _keep_open(self, address: str, envelope: Envelope, reply: RpcReply) -> None:
        """Open the streams to a peer, or keep them open, if its reply shows that it belongs to this node's cluster."""
        if not isinstance(reply, IdentifyReply):
            return
        if not envelope.cluster_id or reply.cluster_id != envelope.cluster_id:
            return

        for lane in _KEPT_OPEN_LANES:
            link = self._links.get((address, lane))
            if link is None or link.stream is None:
                self._try_to_open(address, lane, envelope)
            elif link.stream.serves(envelope):
                link.stream.keep_open()

    def _send(
        self, address: str, envelope: Envelope, request: RpcRequest, timeout: float, progress: Progress | None
    ) -> Deferred[RpcReply]:
        if self._identifies_singly and isinstance(request, IdentifyRequest):
            return self._call_single(address, envelope, request, timeout, progress)

        lane = ENDPOINT_OF[type(request)].lane
        link = self._links.get((address, lane))
        if link is not None and link.stream is not None and link.stream.serves(envelope):
            return link.stream.call(envelope, request, timeout, progress)
        if lane == _WAITING_LANE and self.is_used(address):
            return Deferred.fromCoroutine(self._send_when_open(address, envelope, request, timeout, progress))

        reply = self._call_single(address, envelope, request, timeout, progress)
        if isinstance(request, ProbeRequest):
            return reply  # each needs a new connection
        if isinstance(request, IdentifyRequest):
            return reply  # a node serves this even before it joins the cluster, when it accepts no streams

        if link is not None and link.stream is None:
            link.bypassed = True
        return _on_reply(reply, lambda _reply: self._try_to_open(address, lane, envelope))

    async def _send_when_open(
        self, address: str, envelope: Envelope, request: RpcRequest, timeout: float, progress: Progress | None
    ) -> RpcReply:
        opening = Deferred.fromCoroutine(self.open(address, _WAITING_LANE, envelope))
        try:
            stream = await opening.addTimeout(timeout, self._clock)
        except ConnectionError:
            return await self._call_single(address, envelope, request, timeout, progress)
        except TimedOut:
            raise PeerUnreachable(address, f"no connection within {timeout:g} s", sent=False) from None
        return await stream.call(envelope, request, timeout, progress)

    async def open(self, address: str, lane: str, envelope: Envelope) -> ClientStream:
        """Return the stream of a lane. If there is none, wait for an attempt to open it.

        :raises ConnectionError: if that fails, or the next attempt is not due yet.
        """
        self._try_to_open(address, lane, envelope)
        link = self._links.get((address, lane), _Link())
        if link.attempt is not None:
            finished: Deferred[None] = Deferred()  # cancelling this leaves the attempt to other callers
            _ = link.attempt.addCallback(finished.callback)
            await finished

        if link.stream is None or not link.stream.serves(envelope):
            raise ConnectionError("it accepts no stream")
        return link.stream

    def is_used(self, address: str) -> bool:
        """Return whether a stream to this peer is open, and neither heartbeats nor entries are sent without one."""
        links = {lane: link for (other, lane), link in self._links.items() if other == address}
        bypassed = any(links[lane].bypassed for lane in ("control", "append") if lane in links)
        return not bypassed and any(link.stream for link in links.values())

    def stop(self) -> None:
        """Close all streams, which fails their calls, and open no more."""
        self._stopped = True
        for link in self._links.values():
            if link.attempt is not None:
                link.attempt.cancel()
        for stream in list(self._streams):
            stream.abort("this network was stopped")
        if self._timer is not None and self._timer.active():
            self._timer.cancel()

    def _try_to_open(self, address: str, lane: str, envelope: Envelope) -> None:
        """Start an attempt to open a stream, unless one is open, an attempt is pending, or the next is not due yet."""
        if self._stopped:
            return
        if len(self._links) >= _MAX_LINKS:
            self._links = {key: link for key, link in self._links.items() if link.stream or link.attempt}
            self._logged.clear()

        link = self._links.setdefault((address, lane), _Link())
        if link.stream is not None and link.stream.serves(envelope):
            return
        if link.attempt is not None or self._clock.seconds() < link.next_at:
            return

        if link.stream is not None:  # it leads to another node at this address, or belongs to another cluster
            link.stream.retire()
            link.stream = None

        attempt = Deferred.fromCoroutine(self._open_stream(link, address, envelope))
        link.attempt = None if attempt.called else attempt
        _ = attempt.addTimeout(2 * self._connect_timeout, self._clock)
        _ = attempt.addErrback(self._refused, link, address)

    async def _open_stream(self, link: _Link, address: str, envelope: Envelope) -> None:
        make_stream = partial(
            ClientStream,
            address,
            envelope,
            seconds=self._clock.seconds,
            ping_timeout=min(self._connect_timeout, SILENCE_TIMEOUT / 2),
            idle_timeout=self._idle_timeout,
            due=self._schedule_check,
            ended=partial(self._ended, link, address),
            died=partial(self._died, address),
            traffic=self._traffic,
        )
        stream = await self._connect(address, envelope, make_stream)

        link.stream = stream
        link.attempt = None
        link.bypassed = False
        self._streams[stream] = None
        self._logged.discard(address)
        self._schedule_check(self._clock.seconds() + self._idle_timeout)

    def _refused(self, failure: Failure, link: _Link, address: str) -> None:
        """Back off before the next attempt. Single requests are used in the meantime."""
        link.attempt = None
        if failure.check(CancelledError) and self._stopped:
            return

        delay = next(link.delays)
        link.next_at = self._clock.seconds() + delay
        if delay == _LOG_AT_DELAY and address not in self._logged:
            self._logged.add(address)
            _log.info(self._refusal, address=address, reason=reason_of(failure))

    def _ended(self, link: _Link, address: str, stream: ClientStream) -> None:
        self._streams.pop(stream, None)
        if link.stream is stream:
            link.stream = None
            if stream.has_responded:
                link.delays = backoff(_SHORTEST_DELAY, _LONGEST_DELAY)
            else:
                self._refused(Failure(ConnectionError("it was closed before the first reply")), link, address)
        self.on_end(stream)

    def suspect(self, address: str, silent_since: float) -> None:
        """Check the streams to a peer, because a connection to it has died; see :meth:`ClientStream.suspect`."""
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
        due = math.inf
        for stream in list(self._streams):
            due = min(due, stream.check_timeouts(now))
        self._schedule_check(due)


def _on_reply(reply: Deferred[RpcReply], action: Callable[[RpcReply], None]) -> Deferred[RpcReply]:
    """Call ``action`` with the reply, and pass that on."""

    def replied(result: RpcReply) -> RpcReply:
        action(result)
        return result

    return reply.addCallback(replied)
