"""A watch over HTTP: a response without an end, with one message of etcd's JSON on each line."""

from __future__ import annotations

import json
from base64 import b64decode, b64encode
from collections import deque
from collections.abc import Callable
from typing import Any, Final

from twisted.internet.defer import Deferred
from twisted.internet.interfaces import IReactorTime
from twisted.internet.protocol import Protocol, connectionDone
from twisted.python.failure import Failure

from ...._encoding.cbor import MAX_RESPONSE_BYTES
from ....client import MALFORMED, Response
from ....errors import DomainError, PeerUnreachable
from .._model import Changes, Event, KeyValue, Watch

_BUFFER_BYTES: Final = 1 << 18
"""The connection is paused while complete messages of this size wait to be read."""


class HttpWatch(Protocol):
    """Receives the body of a watch's response; see :class:`~._backend.OpenWatch`.

    :param silence: seconds without data after which a read fails.
    :param on_failure: called if the node is to blame for the end of the watch.
    """

    def __init__(self, clock: IReactorTime, url: str, silence: float, on_failure: Callable[[], object]) -> None:
        self._clock = clock
        self._url = url
        self._silence = silence
        self._on_failure = on_failure
        self._partial = bytearray()
        self._lines: deque[bytes] = deque()
        self._size = 0
        self._is_paused = False
        self._end = ""
        """Why no more data will arrive; empty while it may."""
        self._waiting: Deferred[None] | None = None

    def dataReceived(self, data: bytes) -> None:
        """Split the data into lines."""
        if self._end:
            return
        *complete, rest = data.split(b"\n")
        for each in complete:
            line = b"".join((self._partial, each))
            self._partial.clear()
            self._lines.append(line)
            self._size += len(line)
        self._partial += rest
        self._set_paused(self._size >= _BUFFER_BYTES)
        if len(self._partial) > MAX_RESPONSE_BYTES:
            self._partial.clear()
            self.close()
            self._end = f"a message of the watch had more than {MAX_RESPONSE_BYTES:,} bytes"
        self._wake()

    def connectionLost(self, reason: Failure = connectionDone) -> None:
        """Fail the read after the last complete line."""
        self._end = self._end or "the node has ended the watch"
        self._wake()

    def read(self) -> Deferred[Changes]:
        """Return the next events or progress.

        :raises DomainError: with the reason ``compacted``.
        :raises PeerUnreachable: for any other end. If that is permanent, the next request for a watch is refused.
        """
        return Deferred.fromCoroutine(self._read())

    def close(self) -> None:
        """Close the connection."""
        if not self._end:
            self._end = "the watch was closed"
            self._set_paused(False)
            if self.transport is not None:
                self.transport.loseConnection()

    async def _read(self) -> Changes:
        while True:
            line = await self._next_line()
            try:
                message = json.loads(line)
                if "error" in message:
                    raise self._failed(str(message["error"]["message"]))
                result = message["result"]
                if oldest := int(result.get("compact_revision", 0)):
                    text = f"events of the watch were compacted; the oldest that are kept are of revision {oldest}"
                    raise DomainError("compacted", text, {"oldest": oldest})
                if result.get("canceled"):
                    raise self._failed(f"the node has cancelled the watch: {result.get('cancel_reason', '')}")
                if not result.get("created"):  # its revision says nothing about the events that follow
                    return _changes_of(result)
            except MALFORMED:
                raise self._failed("a message of the watch was not from a node") from None

    async def _next_line(self) -> bytes:
        while not self._lines:
            if self._end:
                raise self._failed(self._end)
            self._waiting = waiting = Deferred[None]()
            timer = self._clock.callLater(self._silence, self._timed_out)
            try:
                await waiting
            finally:
                self._waiting = None
                if timer.active():
                    timer.cancel()
        line = self._lines.popleft()
        self._size -= len(line)
        self._set_paused(self._size >= _BUFFER_BYTES)
        return line

    def _timed_out(self) -> None:
        self.close()
        self._end = f"the watch was silent for {self._silence:g} s"
        self._wake()

    def _failed(self, reason: str) -> PeerUnreachable:
        self._on_failure()
        return PeerUnreachable(self._url, reason, sent=True)

    def _wake(self) -> None:
        waiting = self._waiting
        self._waiting = None
        if waiting is not None:
            waiting.callback(None)

    def _set_paused(self, paused: bool) -> None:
        if paused != self._is_paused and self.transport is not None:
            self._is_paused = paused
            producer: Any = self.transport
            producer.pauseProducing() if paused else producer.resumeProducing()


def watch_of(response: Response) -> HttpWatch:
    """Return the protocol that receives a response.

    :raises ValueError: if its status is not that of a watch.
    """
    if not isinstance(response.protocol, HttpWatch):
        raise ValueError(f"a watch cannot have the status {response.status}")
    return response.protocol


def watch_request_of(watch: Watch) -> dict[str, Any]:
    """Return the body of a watch's request."""
    filters = [name for name, wanted in (("NOPUT", watch.puts), ("NODELETE", watch.deletes)) if not wanted]
    options = {name: getattr(watch, name) for name in ("start_revision", "prev_kv", "progress_seconds")}
    keys = {"key": watch.key or b"\0", "range_end": watch.range_end}  # etcd refuses an empty start
    fields = {name: b64encode(key).decode() for name, key in keys.items()} | options
    return {"create_request": {name: value for name, value in fields.items() if value} | {"filters": filters}}


def _changes_of(message: Any) -> Changes:
    """Return the events or the progress in a message. A field that is zero or empty is missing."""
    events = tuple(Event(_key_value(each["kv"]), _previous(each)) for each in message.get("events", ()))
    return Changes(int(message["header"]["revision"]), events, bool(message.get("fragment")))


def _previous(body: Any) -> KeyValue | None:
    return _key_value(body["prev_kv"]) if "prev_kv" in body else None


def _key_value(body: Any) -> KeyValue:
    numbers = (int(body.get(name, 0)) for name in ("create_revision", "mod_revision", "version", "lease"))
    return KeyValue(b64decode(body["key"]), b64decode(body.get("value", "")), *numbers)
