"""Which errors are worth another attempt, and when."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from .._util.backoff import backoff
from ..errors import ClientClosed, ConsensusError, RequestRefused, WrongCluster

RETRY_STATUSES: Final = frozenset({408, 421, 429, 502, 503, 504})
"""The HTTP statuses of the errors after which another attempt may succeed."""
SILENCE_TIMEOUT: Final = 3.0
"""Seconds of silence after which a first attempt ends."""
NO_ROOM: Final = "there is no room for it in the leader's reply"
DROPPED: Final = "the node no longer keeps it"
"""The problems of ``ResultUnavailable`` that are not in the result itself. Nodes and clients compare these texts."""


def retry_delays() -> Iterator[float]:
    """Iterate over the seconds between attempts. An election takes a few such pauses."""
    return backoff(0.05, 0.5)


def is_temporary(error: ConsensusError) -> bool:
    """Return whether the same request may succeed later."""
    if isinstance(error, RequestRefused):
        return error.reason == "overloaded"
    return error.http_status in RETRY_STATUSES and not isinstance(error, ClientClosed | WrongCluster)
