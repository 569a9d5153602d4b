"""Writes the frames of a stream."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from ..._http import send_now, write_through


def write_frame(transport: Any, parts: Sequence[bytes]) -> None:
    """Write the parts of a frame to a transport, and flush its buffer.

    With TLS, the frame would overtake data that the transport's own ``write`` is holding back. So the peer must have
    received all that was written before the first frame, and all later writes must use this function.
    """
    write_through(transport, b"".join(parts))
    send_now(transport)
