"""aioquic's connection with our settings. This is the only module that uses private names of aioquic.

Each of them has a test in ``tests/network/quic/test_aioquic.py``.
"""

from __future__ import annotations

import logging
import ssl
from typing import TYPE_CHECKING, Final

from aioquic.quic.configuration import QuicConfiguration
from aioquic.quic.congestion.base import register_congestion_control
from aioquic.quic.connection import NetworkAddress, QuicConnection
from aioquic.quic.packet import QuicProtocolVersion

from ._congestion import ACK_DELAY, QueueAwareCubic

if TYPE_CHECKING:
    from ...tls import PeerTls


VERSION: Final = QuicProtocolVersion.VERSION_1
ID_BYTES: Final = 8
"""The length of our connection ids."""
_PROTOCOL: Final = "zlayer-raft"
_SILENCE_TIMEOUT = 2.0
"""Seconds without a packet from the peer after which a connection ends. aioquic waits longer on very slow paths."""
_PEER_STREAMS: Final = 1024
"""How many unidirectional streams the peer may have open. With aioquic's 128, a busy sender would wait for credit."""

register_congestion_control(_PROTOCOL, QueueAwareCubic)
# Without a handler, Python prints aioquic's warnings to stderr, and anybody who sends a datagram can cause one.
logging.getLogger("quic").addHandler(logging.NullHandler())


class Quic(QuicConnection):
    """The state of one connection. It neither issues nor accepts session tickets, so there is no early data.

    Both sides ask for a certificate, but aioquic checks only that the peer has the key of the one that it presents. It
    also completes a handshake with a client that presents none. The owner must check ``peer_certificates``.

    :param tls: has this node's current certificate and key.
    :param retried: for a server, the connection id that the client chose, and the one in our Retry packet.
    """

    def __init__(self, tls: PeerTls, retried: tuple[bytes, bytes] | None = None) -> None:
        certificates, key = tls.credentials
        certificate, *chain = certificates
        configuration = QuicConfiguration(
            is_client=retried is None,
            alpn_protocols=[_PROTOCOL],
            supported_versions=[VERSION],
            connection_id_length=ID_BYTES,
            congestion_control_algorithm=_PROTOCOL,
            idle_timeout=_SILENCE_TIMEOUT,
            migrate_to_preferred_address=False,
            certificate=certificate,
            certificate_chain=chain,
            private_key=key,
            verify_mode=ssl.CERT_NONE,
        )

        original, retry = retried or (None, None)
        super().__init__(
            configuration=configuration, original_destination_connection_id=original, retry_source_connection_id=retry
        )
        self._ack_delay = ACK_DELAY
        self._local_max_streams_uni.value = _PEER_STREAMS
        self._local_max_streams_uni.sent = _PEER_STREAMS

    def _initialize(self, peer_cid: bytes) -> None:
        super()._initialize(peer_cid)
        self.tls._request_client_certificate = True

    def receive_datagram(self, data: bytes, addr: NetworkAddress, now: float) -> None:
        """Process a datagram, unless an earlier one has caused an error.

        aioquic itself would keep processing datagrams until it has sent that error to the peer, although the failed
        step may have left the handshake half done. A caller could then finish the handshake with a certificate whose
        key it does not have.
        """
        if not self.is_closing():
            super().receive_datagram(data, addr, now)

    def release(self) -> None:
        """Free the memory at once. The object cannot be used afterwards.

        Its parts form reference cycles, and those stay for long if they were alive at a :func:`gc.freeze`.
        """
        for space in self._spaces.values():
            space.sent_packets.clear()
        vars(self).clear()

    @property
    def open_streams(self) -> int:
        """The number of streams, of either side, that are not completely delivered."""
        return len(self._streams)

    @property
    def window_room(self) -> int:
        """How many more bytes the congestion controller allows in flight."""
        return self._loss.congestion_window - self._loss.bytes_in_flight

    def unacknowledged(self, stream_id: int) -> int:
        """Return how many bytes are buffered for sending on a stream."""
        stream = self._streams.get(stream_id)
        return 0 if stream is None else len(stream.sender._buffer)
