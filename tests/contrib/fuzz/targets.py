"""The fuzz targets of the key-value store. ``tests.fuzz.targets`` says what a target checks."""

from __future__ import annotations

from contextlib import suppress
from functools import partial
from typing import get_args

import msgspec

from tests.contrib.kits.kv.etcd_messages import RPCS
from tests.fuzz.targets import (
    Target,
    check_calls,
    client_requests,
    http_check,
    join_chunks,
    serve_clients,
    split_chunks,
)
from tests.kits.storage.log_store import result
from zlayer_consensus import errors
from zlayer_consensus._calls.protocol import Call, CallKind, encode_calls
from zlayer_consensus.contrib import kv
from zlayer_consensus.contrib.kv import (
    APPLICATION,
    Command,
    Compact,
    Delete,
    KeyValueMachine,
    Put,
    Range,
    Txn,
    decode,
    encode,
)
from zlayer_consensus.contrib.kv._etcd import json as etcd_json
from zlayer_consensus.contrib.kv._etcd import requests
from zlayer_consensus.contrib.kv._etcd.grpc import GrpcError, _protobuf
from zlayer_consensus.errors import (
    DomainError,
)
from zlayer_consensus.storage import ApplyContext
from zlayer_consensus.testing._contracts._state_machine import restore_snapshot

from ._http2 import http2_seeds, serve_http2

_ETCD_TXN = (
    b'{"compare":[{"key":"aw==","rangeEnd":"AA==","target":"MOD","result":2,"mod_revision":"7"}],'
    b'"success":[{"request_put":{"key":"aw==","value":"dg==","lease":5,"prev_kv":true}}],'
    b'"failure":[{"request_txn":{"success":[{"request_delete_range":{"key":"aw=="}},{"request_range":{"key":"aw=="}}]}}]}'
)

_ETCD_BODIES = [
    _ETCD_TXN,
    b'{"key":"aw==","range_end":"bA==","limit":"3","sort_order":"DESCEND","sort_target":4,"serializable":true}',
    b'{"create_request":{"key":"aw==","start_revision":2,"filters":["NOPUT",1],"progress_seconds":0.5}}',
    b'{"ID":"77","TTL":20,"keys":true,"revision":null,"name":"a","password":"b"}',
]


def _etcd_body(data: bytes) -> None:
    """Each parser accepts or rejects a body, and the store can encode every command that is accepted."""
    for kind in (requests.RangeRequest, *get_args(requests.CommandRequest)):
        with suppress(errors.RequestRefused, errors.DomainError):
            command = etcd_json.decode(kind, data).translate()
            assert kv.decode(kv.encode(command)) == command
    with suppress(errors.RequestRefused):
        etcd_json.decode(requests.AuthenticateRequest, data)
    with suppress(errors.RequestRefused, errors.DomainError):
        for watch in etcd_json.decode_watches(data).values():
            kv.validate(watch)


def _etcd_messages() -> list[bytes]:
    txn = msgspec.to_builtins(etcd_json.decode(requests.TxnRequest, _ETCD_TXN), builtin_types=(bytes,))
    watch = {"create_request": {"key": b"k", "start_revision": 2, "filters": [0, 1]}}
    return [RPCS["Txn"].encode(txn), RPCS["Watch"].encode(watch), RPCS["Authenticate"].encode({"name": "a"})]


def _etcd_message(data: bytes) -> None:
    """Each parser accepts or rejects a gRPC message, and the store can encode every command that is accepted."""
    for rpc in RPCS.values():
        with suppress(GrpcError, errors.RequestRefused, errors.DomainError):
            request = _protobuf.decode(rpc.request, data)
            if isinstance(request, requests.RangeRequest | requests.CommandRequest):
                assert kv.decode(kv.encode(request.translate())) == request.translate()
            elif create := getattr(request, "create_request", None):
                kv.validate(create.translate(1.0))


_COMMANDS: tuple[Command, ...] = (
    Put(b"key", b"value"),
    Txn((), (Put(b"k", b"v"), Range(b"k")), (Delete(b"k"),)),
    Delete(b"a", b"z"),
    Compact(2),
)


def _state(data: bytes) -> None:
    with suppress(ValueError):
        result(restore_snapshot(KeyValueMachine(), split_chunks(data)))


def _states() -> list[bytes]:
    machine = KeyValueMachine()
    for index, command in enumerate((*_COMMANDS, *_COMMANDS[:2]), 1):
        machine.apply(encode(command), ApplyContext(index, 0, 0))
    return [join_chunks(machine.snapshot())]


def _command(data: bytes) -> None:
    with suppress(DomainError):
        command = decode(data)
        assert decode(encode(command)) == command


def _batches() -> list[bytes]:
    commands = [Call(CallKind.COMMAND, encode(command), 1000, 0, 0) for command in _COMMANDS]
    queries = [Call(kind, encode(Range(b"a", b"z")), 1000, 0, 0) for kind in (CallKind.QUERY, CallKind.STALE_QUERY)]
    queries.append(Call(CallKind.QUERY, b"\0a", 1000, 0, 0))
    return [encode_calls(each) for each in (commands + queries, queries, [commands[0]._replace(session=1, sequence=1)])]


def _requests() -> list[bytes]:
    bodies = {
        b"PUT /v1/kv/a%2Fb?timeout=5": b"value",
        b"POST /v3/kv/txn?timeout=5": _ETCD_TXN,
        b"POST /v3/lease/grant": b'{"TTL":"5"}',
        b"POST /v3/kv/compaction": b'{"revision":1}',
    }
    paths = (b"/v1/status", b"/v1/kv?prefix=a&limit=5&stale=yes", b"/v1/kv/a?revision=1")
    return client_requests(bodies, paths, b"PUT /v1/kv/k")


TARGETS = {
    "command": Target(_command, lambda: [encode(command) for command in _COMMANDS], 0),
    "etcd-body": Target(_etcd_body, lambda: _ETCD_BODIES),
    "etcd-message": Target(_etcd_message, _etcd_messages),
    "http2": Target(serve_http2, http2_seeds, runs=2000),
    "state": Target(_state, _states),
    "kv-calls": Target(partial(check_calls, APPLICATION), _batches, 0, runs=2000),
    "kv-http": Target(http_check("client", partial(serve_clients, APPLICATION)), _requests, runs=2000),
}
