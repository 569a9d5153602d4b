"""CBOR for commands and snapshots: encoded by cbor2, decoded by the strict codec that all applications use."""

from __future__ import annotations

from typing import Any

import cbor2

from ..._encoding.raft_types import declare_raft_types

_PLAIN = declare_raft_types()


def dumps(value: list[Any] | dict[str, Any]) -> bytes:
    """Encode lists, maps, integers, bytes and booleans. Decoding returns equal values of the same types."""
    return cbor2.dumps(value)


def loads(data: bytes) -> Any:
    """Decode strictly.

    :raises ConversionError: if ``data`` is not exactly one item in strict form. The error is also a ValueError.
    """
    return _PLAIN.decode_request(data)
