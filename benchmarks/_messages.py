"""The size of messages between nodes, beside the same fields as JSON."""

from __future__ import annotations

import dataclasses
import json
from base64 import b64encode
from collections.abc import Iterator
from random import Random

from msgspec import Struct, structs

from zlayer_consensus.network import Envelope, RpcRequest, encode_request
from zlayer_consensus.raft import AppendRequest, Entry, EntryKind, HeartbeatRequest, LogId, RunId, VoteRequest

from ._measure import Row

__all__ = ["measure_messages"]


def measure_messages() -> Iterator[Row]:
    """Yield the bytes of some requests with their envelopes. JSON has named fields, and bytes in base64."""
    random = Random(1).randbytes
    envelope = Envelope(random(16), 1, random(16), 2, random(16), RunId(1, random(8)), RunId(1, random(8)))
    last = LogId(term=3, index=1_000_000)

    def append(count: int) -> AppendRequest:
        entries = [Entry.make(last.index + 1 + at, 3, EntryKind.COMMAND, random(100)) for at in range(count)]
        return AppendRequest(3, 1, 1000, last, tuple(entries), last.index)

    requests: dict[str, RpcRequest] = {
        "vote": VoteRequest(4, last, 1),
        "heartbeat": HeartbeatRequest(3, last.index, 1000),
        "append of 1 command": append(1),
        "append of 64 commands": append(64),
    }
    for name, request in requests.items():
        size = len(encode_request(envelope, request)[1])
        as_json = len(json.dumps({"envelope": _plain(envelope), "body": _plain(request)}, separators=(",", ":")))
        yield {"message": name, "bytes": size, "json_bytes": as_json, "saved_percent": 100 * (1 - size / as_json)}


def _plain(value: object) -> object:
    if isinstance(value, bytes):
        return b64encode(value).decode()
    if isinstance(value, Entry):
        names = ("index", "term", "kind", "time_ms", "elapsed_ms", "payload")
        return {name: _plain(getattr(value, name)) for name in names}
    if dataclasses.is_dataclass(value):
        return {field.name: _plain(getattr(value, field.name)) for field in dataclasses.fields(value) if field.compare}
    if isinstance(value, Struct):
        return {name: _plain(each) for name, each in structs.asdict(value).items()}
    if isinstance(value, LogId | RunId):
        return {name: _plain(each) for name, each in value._asdict().items()}
    return [_plain(each) for each in value] if isinstance(value, tuple) else value
