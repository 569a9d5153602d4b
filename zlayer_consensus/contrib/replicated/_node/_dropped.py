"""Logs the stored calls that are dropped because they were refused. No caller gets that refusal."""

from __future__ import annotations

from typing import Final

from twisted.logger import Logger

from ....errors import DomainError
from .._encoded_calls import call_text

_WITHOUT_EVENTS: Final = Logger(namespace="zlayer_consensus.node")


def log_dropped_call(node_id: int, kind: str, call: bytes, error: DomainError) -> None:
    """Log the arguments of a stored call, which are lost with it. So no line is left out, and none becomes an event."""
    text = "node {node} drops the {kind} {call}, which was refused with {reason}"
    if not (shown := call_text(call)).endswith("()"):  # a schedule has none, and stays
        _WITHOUT_EVENTS.info(text, node=node_id, kind=kind, call=shown, reason=error.reason)
