"""Sends what a transport has buffered, without waiting for the next turn of the event loop."""

from __future__ import annotations

from typing import Any

from twisted.internet import tcp


def send_now(transport: Any) -> None:
    """Pass what a TCP transport has buffered to its socket, so that the peer need not wait until this turn has ended.

    What the socket does not take stays in the buffer. So does everything if the connection is broken, and the reactor
    reports the error. Other transports are left to the reactor, and so is one that is closing or has paused its
    producer: writing would run their callbacks.
    """
    if not isinstance(transport, tcp.Connection):
        return
    if not transport.connected or transport.disconnecting:
        return
    # producerPaused alone is not enough, because it stays set if a producer ends while it is paused.
    if transport.producer is not None and transport.producerPaused:
        return
    transport.doWrite()
