"""The server side of the QUIC transport, with limits on the work that unauthenticated senders can cause."""

from __future__ import annotations

import math
import os
from collections import Counter
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from aioquic.quic.configuration import SMALLEST_MAX_DATAGRAM_SIZE
from aioquic.quic.packet import QuicHeader, QuicPacketType, encode_quic_retry
from aioquic.quic.retry import QuicRetryTokenHandler
from twisted.internet.defer import Deferred, succeed
from twisted.internet.interfaces import IReactorTime
from twisted.logger import Logger, LogLevel
from twisted.python.failure import Failure

from ..._access.admission import RefusalLog, TimeBudget
from ..._util.clock import monotonic
from ...errors import ConsensusError, PeerRefused
from ...raft import VoteRequest
from .._codec import SUPPORTED_VERSIONS
from .._endpoints import request_limits
from .._errors import encode_error, is_routine
from .._http._headers import parse_identities
from .._interfaces import Envelope, IRaftService
from .._stream._frames import Traffic, request_frame_limits
from .._stream._server import ServerStream
from ._aioquic import ID_BYTES, VERSION, Quic
from ._connection import Connection
from ._port import Address, Port

if TYPE_CHECKING:
    from ...tls import PeerTls


_MAX_RETRIES: Final = 1000
_MAX_HANDSHAKES: Final = 64
_MAX_HANDSHAKES_PER_HOST: Final = 16
"""Limits for one second. A Retry packet takes about 0.05 ms, and a handshake 2 ms and 80 KiB. There are also at most
``_MAX_HANDSHAKES`` unfinished handshakes; a new one replaces the oldest."""

_log = Logger("zlayer_consensus.network")


class QuicListener:
    """Serves the QUIC connections of peers that use :class:`QuicNetwork`. Creating one binds its UDP port.

    The node must also serve :func:`~zlayer_consensus.network.raft_site` with the same ``tls``, at the TCP port of the
    same number. Callers need a member's certificate, as they do there. Pass :meth:`disconnect` to that site as
    ``on_disconnect``.

    :param service: the node.
    :param reactor: for the socket and the timers.
    :param port, interface: the UDP port, and the local IP address; empty for all IPv4 addresses.
    :param tls: this node's certificate, and the CAs and revocation lists for those of its callers.
    :param traffic: counts the bytes of requests and replies.
    :raises twisted.internet.error.CannotListenError: if the port cannot be bound.
    """

    def __init__(
        self,
        service: IRaftService,
        reactor: Any,
        port: int,
        interface: str = "",
        *,
        tls: PeerTls,
        traffic: Traffic | None = None,
    ) -> None:
        self._service = service
        self._clock = monotonic(IReactorTime(reactor))
        self._tls = tls
        self._traffic = traffic
        self._budget = TimeBudget(self._clock)
        self._limits = request_frame_limits(request_limits())
        self._refusals = RefusalLog(_log, self._clock.seconds)
        self._tokens = QuicRetryTokenHandler()
        self._unfinished: dict[Connection, str] = {}
        """The hosts of the callers that are not accepted yet, oldest first."""
        self._callers: dict[Connection, Envelope] = {}
        """The accepted connections."""
        self._second_ends = -math.inf
        """When the two counters below are reset."""
        self._retries = 0
        self._handshakes: Counter[str] = Counter()
        self._closed = False
        self._port = Port(reactor, self._clock, (interface, port), self._first_datagram)

    def close(self) -> Deferred[None]:
        """Close all connections and the port; fires when the port is free. Later calls do nothing."""
        if self._closed:
            return succeed(None)
        self._closed = True
        self._unfinished.clear()
        return self._port.close("the node has stopped")

    def disconnect(self, caller: Envelope) -> None:
        """Close the QUIC connections of a caller whose last TCP connection has closed.

        Otherwise a late datagram can make a dead leader look alive, and the next election waits for its timeout.
        """
        for connection, other in list(self._callers.items()):
            if (other.sender_id, other.sender_incarnation) == (caller.sender_id, caller.sender_incarnation):
                connection.abort("the TCP connection beside it has ended")

    def _first_datagram(self, header: QuicHeader, datagram: bytes, address: Address) -> None:
        """Start a handshake, but only after the sender has shown that it receives what is sent to its address."""
        is_initial = header.packet_type == QuicPacketType.INITIAL and header.version == VERSION
        if self._closed or not is_initial or len(datagram) < SMALLEST_MAX_DATAGRAM_SIZE:
            return

        now = self._clock.seconds()
        host = address[0]
        if now >= self._second_ends:
            self._second_ends = now + 1
            self._retries = 0
            self._handshakes.clear()

        if not header.token:
            self._send_retry(header, address, now)
            return
        try:
            original_id = self._tokens.validate_token(
                address=address, destination_cid=header.destination_cid, token=header.token, now=now
            )
        except ValueError:
            return

        if self._handshakes[host] >= _MAX_HANDSHAKES_PER_HOST or self._handshakes.total() >= _MAX_HANDSHAKES:
            self._log_refusal(host, "too many handshakes are started")
            return
        self._handshakes[host] += 1
        if len(self._unfinished) >= _MAX_HANDSHAKES:
            oldest = next(iter(self._unfinished))
            oldest.abort("too many handshakes are unfinished")

        quic = Quic(self._tls, (original_id, header.destination_cid))
        connection = Connection(quic, self._port, self._clock, self._tls, greeted=self._greeted, ended=self._ended)
        self._unfinished[connection] = host
        connection.add_id(header.destination_cid)
        connection.datagram_received(datagram, address)

    def _send_retry(self, header: QuicHeader, address: Address, now: float) -> None:
        """Send a Retry packet. The client has to repeat its token, which shows that its address is not forged."""
        self._retries += 1
        if self._retries > _MAX_RETRIES:
            self._log_refusal(address[0], "too many first datagrams arrive, possibly from forged addresses")
            return

        original_id = header.destination_cid
        retry_id = os.urandom(ID_BYTES)
        token = self._tokens.create_token(
            address=address,
            original_destination_connection_id=original_id,
            retry_source_connection_id=retry_id,
            now=now,
        )
        packet = encode_quic_retry(VERSION, retry_id, header.source_cid, original_id, token)
        self._port.send(packet, address)

    def _greeted(self, connection: Connection, greeting: bytes) -> None:
        """Open a stream if the node admits the caller that the greeting names."""
        try:
            digits, cluster, sender, target = greeting.split(b" ")
            version = int(digits)
            if version not in SUPPORTED_VERSIONS:
                raise ValueError(f"protocol version {version} is not supported")
            caller = replace(parse_identities(cluster, sender, target), sender_name=connection.certified)
            # A caller that may request votes may send every other request too.
            self._service.admit(caller, VoteRequest)
        except (ValueError, ConsensusError) as error:
            connection.abort(str(error)[:200])
            return

        host = self._unfinished.pop(connection)
        self._callers[connection] = caller
        refuse = partial(self._failed, host)
        stream = ServerStream(
            self._service, caller, version, self._limits, refuse, self._clock, self._budget, host, self._traffic
        )
        connection.attach(stream)

    def _ended(self, connection: Connection, reason: str) -> None:
        self._callers.pop(connection, None)
        host = self._unfinished.pop(connection, None)
        if host is not None:
            self._log_refusal(host, reason)

    def _failed(self, host: str, failure: Failure, name: str, _body: bytes | None) -> tuple[int, bytes]:
        """Log the error of a request if it is unusual, and return the status and body of the response."""
        error = failure.value
        assert error is not None
        status, body = encode_error(error)
        if not isinstance(error, ConsensusError):
            _log.failure("The node failed to handle {name}; the caller gets an unknown outcome", failure, name=name)
        elif status == 500:
            text = "The node failed to handle {name}: {reason}. The caller gets an unknown outcome"
            self._refusals.log(text, LogLevel.error, name=name, reason=str(error))
        elif isinstance(error, PeerRefused) and not is_routine(error):
            self._refusals.log(
                "Refused {name} from {host} over QUIC: {reason}", name=name, host=host, reason=str(error)
            )
        return status, body

    def _log_refusal(self, host: str, reason: str) -> None:
        self._refusals.log("The QUIC handshake with {host} failed: {reason}", host=host, reason=reason)
