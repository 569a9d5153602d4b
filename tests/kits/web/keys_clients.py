"""The three ``ApplicationClient`` classes for the application ``keys``, with a short method for each of its calls."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from tests.kits.applications.keys import KEYS, Delete, Get, Put, Scan
from zlayer_consensus import aio, blocking, client


def _bytes(data: str | bytes) -> bytes:
    return data.encode() if isinstance(data, str) else data


class _KeysCalls:
    """Each method returns what the client's ``propose`` or ``query`` does, and takes their options."""

    def _send(self, method: str, call: object, options: dict[str, Any]) -> Any:
        return getattr(self, method)(call, **options)

    def put(self, key: str | bytes, value: str | bytes, **options: Any) -> Any:
        return self._send("propose", Put(_bytes(key), _bytes(value)), options)

    def delete(self, key: str | bytes, **options: Any) -> Any:
        return self._send("propose", Delete(_bytes(key)), options)

    def get(self, key: str | bytes, **options: Any) -> Any:
        return self._send("query", Get(_bytes(key)), options)

    def scan(self, start: str | bytes = b"", **options: Any) -> Any:
        return self._send("query", Scan(_bytes(start), limit=1_000_000), options)


class KeysClient(_KeysCalls, client.ApplicationClient[Any, Any]):
    def __init__(self, reactor: Any, addresses: Iterable[str], **options: Any) -> None:
        super().__init__(reactor, KEYS, addresses, **options)


class BlockingKeysClient(_KeysCalls, blocking.ApplicationClient[Any, Any]):
    def __init__(self, addresses: Iterable[str], **options: Any) -> None:
        super().__init__(KEYS, addresses, **options)


class AioKeysClient(_KeysCalls, aio.ApplicationClient[Any, Any]):
    def __init__(self, addresses: Iterable[str], **options: Any) -> None:
        super().__init__(KEYS, addresses, **options)
