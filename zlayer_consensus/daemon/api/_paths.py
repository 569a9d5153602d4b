"""What each path is for, and how long a body it takes. The site asks before it reads the request."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from ...admission import Kind
from ._http import MAX_JSON_BYTES

__all__ = ["EVENTS", "body_limit", "kind_of", "operation_of"]

EVENTS: Final = b"/v1/events"
"""The stream of the web page, to which the pages of all members may connect."""
_SMALL: Final = 16 << 10
"""Longest JSON body of a request that has few fields, in bytes."""
# Those who watch the stream have their own places.
_PROBES: Final = frozenset({b"/health", b"/ready", b"/v1/status", b"/v1/cluster", b"/metrics", EVENTS})
_ADMINISTRATION: Final = (b"/v1/members", b"/v1/transfer", b"/v1/snapshot", b"/v1/backup", b"/v1/compact", b"/v1/check")
_KEY_OPERATIONS: Final = {b"GET": "get", b"HEAD": "get", b"PUT": "put", b"DELETE": "delete"}
_OPERATIONS: Final = {b"/v1/kv": "range", b"/v1/txn": "txn", b"/v1/sessions": "session", b"/app": "app", b"/ui": "ui"}
_BODILESS: Final = frozenset({b"GET", b"HEAD", b"DELETE"})


def kind_of(path: bytes) -> Kind:
    """Return what a request is for, by its raw path with its query."""
    if path.partition(b"?")[0] in _PROBES:
        return Kind.PROBE
    return Kind.ADMINISTRATION if path.startswith(_ADMINISTRATION) else Kind.DATA


def operation_of(method: bytes, path: bytes) -> str:
    """Return what a request does, as a label of the metrics. There are few, whatever clients send."""
    if path.startswith(b"/v1/kv/"):
        return _KEY_OPERATIONS.get(method, "other")
    kind = kind_of(path)
    if kind is not Kind.DATA:
        return str(kind.value)
    return next((name for beginning, name in _OPERATIONS.items() if path.startswith(beginning)), "other")


def body_limit(max_proposal_bytes: int) -> Callable[[bytes, bytes], int]:
    """Return a function that returns the longest body of a request, by its method and raw path."""

    def limit(method: bytes, path: bytes) -> int:
        if path.startswith(b"/app"):
            return max(max_proposal_bytes, MAX_JSON_BYTES)
        if method in _BODILESS:
            return 0
        if path.startswith(b"/v1/kv/"):
            return max_proposal_bytes
        return MAX_JSON_BYTES if path.startswith(b"/v1/txn") else _SMALL

    return limit
