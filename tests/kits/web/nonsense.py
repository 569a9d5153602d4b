"""Responses that no node sends."""

from __future__ import annotations

import json

import cbor2

from zlayer_consensus._calls.protocol import RESULT, Reply, encode_frame

PAGE = b"<html>Please log in</html>"

FIELDS = ("session", "cluster_id", "id", "members", "leader_id", "snapshot", "index", "leases", "header", "result")

NONSENSE = [
    (200, PAGE),
    (204, b""),
    (200, b"{}"),
    (200, b"[]"),
    (200, b"[" * 100_000),
    (200, json.dumps(dict.fromkeys(FIELDS, (1,))).encode()),
    (500, b'{"code": [], "message": "", "attributes": {}}'),
]


def frame(result: object, status: int = RESULT, position: int = 0) -> bytes:
    return encode_frame([Reply(position, status, cbor2.dumps(result), 0)])
