"""
The fuzz targets: for each decoder, valid inputs and a check that must hold for any bytes.

A check raises an exception only if the decoder has a bug: it raised an undeclared error, or it accepted something that
does not encode back to the same value. If a format has checksums, the check corrects them first.
"""

from __future__ import annotations

import datetime as dt
import decimal
import io
import os
import struct
import tempfile
import uuid
from collections import Counter, deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cache, partial
from hashlib import sha256
from typing import Any
from unittest import mock
from zlib import crc32

from twisted.internet.defer import Deferred, succeed
from twisted.internet.error import ConnectionDone
from twisted.internet.task import Clock
from twisted.internet.testing import StringTransport
from twisted.logger import capturedLogs
from twisted.python.failure import Failure
from twisted.web.resource import Resource
from zope.interface import implementer

from tests.kits.config_files import BOOTSTRAP, JOIN, parse
from tests.kits.simulated_nodes.disasters import back_up_directory
from tests.kits.storage.backups import Directory, real_snapshot
from tests.kits.storage.log_store import entries
from tests.kits.storage.snapshots import MEMBERSHIP
from tests.kits.storage.snapshots import point as snapshot_point
from tests.kits.web.fake_node import FakeNode
from tests.kits.web.hosts import PLAIN, client_resource
from zlayer_consensus import Application, Host
from zlayer_consensus._access.admission import TimeBudget
from zlayer_consensus._calls.protocol import Call, CallKind, decode_calls, encode_calls, take_frames
from zlayer_consensus._config.file import ConfigFileError
from zlayer_consensus._encoding.raft_types import declare_raft_types
from zlayer_consensus._encoding.typed import _slices
from zlayer_consensus._http import LimitedSite, SiteLimits, limited_site
from zlayer_consensus.daemon import HttpRequest, HttpResponse, Policy, Principal, Right
from zlayer_consensus.daemon._assembly import client_site
from zlayer_consensus.daemon._config._parser import load_config
from zlayer_consensus.errors import (
    ConsensusError,
    ConversionError,
    DomainError,
    InvalidMessage,
    NotLeader,
    StorageCorrupt,
    WrongIdentity,
)
from zlayer_consensus.network import Envelope, IRaftService, RpcReply, RpcRequest, raft_service_resource, request_limits
from zlayer_consensus.network._codec import decode_request, decode_response, encode_reply, encode_request
from zlayer_consensus.network._endpoints import ENDPOINT_OF
from zlayer_consensus.network._errors import decode_forwarded_error, encode_error, encode_forwarded_error
from zlayer_consensus.network._http._headers import CBOR, PROTOCOL_HEADER, identity_headers
from zlayer_consensus.network._stream import _frames as stream
from zlayer_consensus.network._stream._client import ClientStream
from zlayer_consensus.network._stream._server import ServerStream
from zlayer_consensus.node import Applied
from zlayer_consensus.node._application._initial_members import InitialMember, decode_members, encode_members
from zlayer_consensus.node._state._sessions import SessionLoader, SessionSettings, SessionTable
from zlayer_consensus.raft import HardState, LogId, Membership
from zlayer_consensus.storage import FunctionStateMachine, Identity, Manifest
from zlayer_consensus.storage._log.identity import IDENTITY_NAME, read_identity, write_identity
from zlayer_consensus.storage._log.record import (
    BadRecord,
    Purge,
    Reset,
    SetState,
    Truncate,
    decode_entries,
    decode_operations,
    encode_batch,
    encode_operation,
    walk_payload,
)
from zlayer_consensus.storage._log.run_ids import RUN_IDS_NAME, make_run_ids, read_run_ids
from zlayer_consensus.storage._offline.backup import BackupDamage, BackupFile
from zlayer_consensus.storage._snapshots.format import (
    FrameReader,
    ManifestDamage,
    decode_manifest,
    encode_manifest,
    frame,
    seal_manifest,
    unseal_manifest,
)
from zlayer_consensus.testing import SimulatedFileSystem
from zlayer_consensus.testing._contracts._network import ENVELOPE, REPLIES, REQUESTS

from ._logs import open_log, segment_seeds


@dataclass(frozen=True)
class Target:
    """A decoder.

    :param check: raises an exception if the decoder does not do what it declares.
    :param seeds: returns valid inputs.
    :param cbor_at: where a CBOR item begins that ends with the input; None if there is none.
    :param runs: how many inputs a short search tries: a few seconds' worth.
    """

    check: Callable[[bytes], None]
    seeds: Callable[[], list[bytes]]
    cbor_at: int | None = None
    runs: int = 10_000


# Messages between peers: the first byte selects the RPC.

_RPCS = sorted(REQUESTS)
_STATUSES = (200, 400, 410, 412, 421, 426, 429, 503)


def _request(data: bytes) -> None:
    name = _RPCS[data[0] % len(_RPCS)] if data else _RPCS[0]
    with suppress(InvalidMessage):
        found = decode_request(name, data[1:])
        again = encode_request(found.envelope, found.message, found.rpc)
        assert decode_request(*again) == found


def _requests() -> list[bytes]:
    return [bytes([at]) + encode_request(ENVELOPE, REQUESTS[name], 1)[1] for at, name in enumerate(_RPCS)]


def _response(data: bytes) -> None:
    """The second byte chooses the status."""
    rpc, status, body = data[:1] or b"\0", data[1:2] or b"\0", data[2:]
    with suppress(ConsensusError):
        name, code = _RPCS[rpc[0] % len(_RPCS)], _STATUSES[status[0] % len(_STATUSES)]
        decode_response(name, code, body, address="a:1", envelope=ENVELOPE, rpc=1)


def _responses() -> list[bytes]:
    found = [bytes([at, 0]) + encode_reply(ENVELOPE, REPLIES[name], 1)[1] for at, name in enumerate(_RPCS)]
    errors = (InvalidMessage("no"), NotLeader(2, "a:1", "b:1"))
    return found + [bytes([0, 1]) + encode_error(error)[1] for error in errors]


def _stream(data: bytes) -> None:
    """Both ends of a stream handle any input, and frames are parsed the same however the input is split."""
    for limits in (stream.request_frame_limits(request_limits()), stream.reply_limits()):
        whole, chunks = stream.FrameReader(limits, lambda *_: True), stream.FrameReader(limits, lambda *_: True)
        assert _frames(whole, [data]) == _frames(chunks, [data[at : at + 7] for at in range(0, len(data), 7)])
    client = ClientStream(
        "a:1", ENVELOPE, 1, seconds=float, ping_timeout=1.0, idle_timeout=1.0, due=id, ended=id, died=id
    )
    client.makeConnection(StringTransport())
    call = client.call(ENVELOPE, REQUESTS["vote"], 1.0, id)
    _ = call.addErrback(lambda failure: failure.trap(ConsensusError))
    limits, clock = stream.request_frame_limits(request_limits()), Clock()
    server = ServerStream(_Peer(), ENVELOPE, 1, limits, lambda failure, *_: _encoded(failure), clock, TimeBudget(clock))
    server.makeConnection(StringTransport())
    for end in (client, server):
        end.dataReceived(data)
        end.connectionLost(Failure(ConnectionDone()))


def _frames(reader: stream.FrameReader, chunks: list[bytes]) -> list[Any]:
    found: list[Any] = []
    try:
        for chunk in chunks:
            reader.feed(chunk)
            found += iter(reader.next, None)
    except stream.BadFrame as error:
        found.append((error.status, error.rpc, error.number))
    return found


def _encoded(failure: Failure) -> tuple[int, bytes]:
    assert isinstance(failure.value, InvalidMessage), failure
    return encode_error(failure.value)


def _streams() -> list[bytes]:
    found = []
    for name, request in REQUESTS.items():
        for sign, kind, status, body in (
            (stream.PING, stream.REQUEST, 0, encode_request(ENVELOPE, request, 1)[1]),
            (stream.PONG, stream.REPLY, 0, encode_reply(ENVELOPE, REPLIES[name], 1)[1]),
            (stream.PONG, stream.ERROR, *encode_error(InvalidMessage("no"))),
        ):
            header = stream.frame_header(kind, stream.NUMBERS[name], status, 1, len(body))
            found.append(stream.frame_header(sign, 0, 0, 1, 0) + header + body)
    return found


def _forwarded_error(data: bytes) -> None:
    """The first line is the error code, and the rest is the payload."""
    code, _, payload = data.partition(b"\n")
    assert isinstance(decode_forwarded_error(code.decode("latin-1"), payload), ConsensusError)


def _forwarded_errors() -> list[bytes]:
    errors = (NotLeader(2, "a:1", "b:1"), DomainError("reason", "text", {"key": [1, b"x"]}))
    encoded = [encode_forwarded_error(error) for error in errors]
    return [code.encode() + b"\n" + payload for code, payload in encoded]


# HTTP at both listeners


@implementer(IRaftService)
class _Peer:
    node_id = 2

    def admit(self, envelope: Envelope, kind: type[RpcRequest]) -> None:
        pass

    def disconnected(self, envelope: Envelope) -> None:
        """Do nothing."""

    def handle(self, envelope: Envelope, request: RpcRequest) -> Deferred[RpcReply]:
        return succeed(REPLIES[ENDPOINT_OF[type(request)].name])


def http_check(listener: str, serve: Callable[[LimitedSite, Clock], None]) -> Callable[[bytes], None]:
    config, clock = parse(BOOTSTRAP), Clock()

    def check(data: bytes) -> None:
        site = client_site(config, clock, 10, TimeBudget(clock))
        if listener == "peer":  # like raft_site, but without building a new resource for each input
            site = limited_site(Resource(), limits=SiteLimits(body_rate=0), reactor=clock)
        serve(site, clock)
        wire = StringTransport()
        with capturedLogs() as logged:
            channel = site.buildProtocol(None)
            channel.makeConnection(wire)
            # In two packets, so that the parser also has to wait for the rest of something.
            channel.dataReceived(data[: len(data) // 2])
            channel.dataReceived(data[len(data) // 2 :])
            clock.pump([10.0] * 10)
            channel.connectionLost(Failure(ConnectionDone()))
        for event in logged:
            if "log_failure" in event:
                event["log_failure"].raiseException()
        assert wire.value().startswith(b"HTTP/1.") or not wire.value(), wire.value()
        assert wire.disconnecting or wire.disconnected, "the connection stays open"
        assert not clock.getDelayedCalls(), clock.getDelayedCalls()

    return check


_peers = cache(lambda clock: raft_service_resource(_Peer(), clock=clock, insecure=True))


def _serve_peers(site: LimitedSite, clock: Clock) -> None:
    root, raft = Resource(), _peers(clock)
    root.putChild(b"raft", raft)
    site.serve(root, raft.route)


def serve_clients(application: Application, site: LimitedSite, clock: Clock) -> None:
    client_resource(FakeNode(application), application, clock=clock).serve_at(site)


class _EchoCalls:
    name = "echo"

    async def propose(self, client: Principal, data: bytes, **options: Any) -> Applied[bytes]:
        return Applied(1, data)

    async def query(self, client: Principal, data: bytes, **options: Any) -> bytes:
        return data


def _set_up_echo(host: Host) -> None:
    def echo(request: HttpRequest) -> HttpResponse:
        return HttpResponse.of(b" ".join([*request.segments, request.query, request.body]), "application/octet-stream")

    host.add_route("GET HEAD", "/v1/keys/...", Policy(Right.READ), echo)
    host.add_route("PUT", "/v1/keys/...", Policy(Right.WRITE, proposes_body=True), echo)
    host.serve_calls(_EchoCalls())


_ECHO = PLAIN.replace(name=_EchoCalls.name, setup=_set_up_echo)
"""Accepts any request, so that every error comes from the toolkit."""


def _peer_requests() -> list[bytes]:
    found = []
    for name, message in REQUESTS.items():
        body = encode_request(ENVELOPE, message, 1)[1]
        headers = [(b"Host", b"a:1"), (b"Content-Type", CBOR), (PROTOCOL_HEADER, b"1"), *identity_headers(ENVELOPE)]
        lines = [b"POST /raft/%s HTTP/1.1" % name.encode(), *(b"%s: %s" % each for each in headers)]
        found.append(b"\r\n".join([*lines, b"Content-Length: %d" % len(body), b"", body]))
    return found


def _batches() -> list[bytes]:
    commands = [Call(CallKind.COMMAND, data, 1000, 0, 0) for data in (b"", b"command")]
    queries = [Call(kind, b"query", 1000, 0, 0) for kind in (CallKind.QUERY, CallKind.STALE_QUERY, CallKind.WATCH)]
    return [encode_calls(each) for each in (commands + queries, queries, [commands[0]._replace(session=1, sequence=1)])]


def check_calls(application: Application, data: bytes) -> None:
    """A body is refused as a whole, or each of its calls gets one reply, which is never an internal error."""
    clock, wire = Clock(), StringTransport()
    site = limited_site(Resource(), limits=SiteLimits(), reactor=clock)
    serve_clients(application, site, clock)
    channel = site.buildProtocol(None)
    channel.makeConnection(wire)
    head = b"POST /v1/calls HTTP/1.0\r\nContent-Type: application/cbor\r\nX-ZLayer-Application: *\r\n"
    channel.dataReceived(b"%bContent-Length: %d\r\n\r\n%b" % (head, len(data), data))
    clock.pump([0.1] * 10)
    status, body = int(wire.value().split()[1]), wire.value().partition(b"\r\n\r\n")[2]
    assert status in (200, 400), status
    if status == 200:
        replies = take_frames(bytearray(body))
        assert sorted(each.position for each in replies) == list(range(len(decode_calls(data)))), replies
        assert all(each.status < 500 for each in replies), replies


def client_requests(bodies: dict[bytes, bytes], paths: Iterable[bytes], chunked: bytes) -> list[bytes]:
    """Return requests one by one, and all in a row.

    :param bodies: by method and path.
    :param paths: for ``GET``.
    :param chunked: the method and path of a request whose body comes in chunks.
    """
    json = b"Content-Type: application/json\r\n"
    found = [
        b"%s HTTP/1.1\r\nHost: localhost\r\n%sContent-Length: %d\r\n\r\n%s" % (head, json, len(body), body)
        for head, body in bodies.items()
    ]
    found += [b"GET %s HTTP/1.1\r\nHost: localhost\r\n\r\n" % path for path in paths]
    chunks = b"3\r\nabc\r\n2;x=y\r\nde\r\n0\r\nTrailer: x\r\n\r\n"
    return [
        *found,
        b"%s HTTP/1.1\r\nHost: localhost\r\nTransfer-Encoding: chunked\r\n\r\n%s" % (chunked, chunks),
        b"".join(found),
    ]


def _client_requests() -> list[bytes]:
    bodies = {
        b"PUT /v1/keys/a%2Fb?timeout=5": b"value",
        b"POST /v1/members": b'{"id":4,"peer_address":"d:1","client_address":"d:2","incarnation":"%s"}' % (b"04" * 16),
        b"PUT /v1/members/2/address": b'{"peer_address":"d:1"}',
        b"POST /v1/transfer?timeout=5": b'{"target":2}',
    }
    paths = (b"/health", b"/ready", b"/v1/status", b"/v1/keys/a?stale=yes")
    return client_requests(bodies, paths, b"PUT /v1/keys/k")


# The log


def _record(data: bytes) -> None:
    """The payload of a record, whose checksum a reader has verified."""
    with suppress(BadRecord):
        decode_operations(data)
        list(walk_payload(data))
        decode_entries(data)


def _records() -> list[bytes]:
    batch = b"".join(encode_batch((*entries(5, 6), *entries(7, 8, 2)))[1])
    at = LogId(2, 7)
    small = [encode_operation(each) for each in (Truncate(7), SetState(HardState(2, 1, 6)), Purge(at), Reset(at))]
    return [batch, b"".join([batch, *small])]


_SMALL_FILE = struct.Struct("<8sHHII")


def _small_file(name: str, read: Callable[[SimulatedFileSystem, str], object], data: bytes) -> None:
    """A file with a head, its checksum, and a CBOR item."""
    if len(data) >= _SMALL_FILE.size:
        magic, version, reserved, _, _ = _SMALL_FILE.unpack_from(data)
        body = data[_SMALL_FILE.size :]
        data = _SMALL_FILE.pack(magic, version, reserved, len(body), crc32(body, version)) + body
    disk = SimulatedFileSystem()
    disk.create(f"/{name}").write(0, data)
    with suppress(StorageCorrupt, WrongIdentity):
        read(disk, "")


def _identities() -> list[bytes]:
    disk = SimulatedFileSystem()
    write_identity(disk, "", Identity(3, b"3" * 16, b"c" * 16, name="n3"))
    return [disk.read(f"/{IDENTITY_NAME}", 0, 1 << 20)]


def _run_ids() -> list[bytes]:
    disk = SimulatedFileSystem()
    make_run_ids(disk, "")
    return [disk.read(f"/{RUN_IDS_NAME}", 8192, 8192).rstrip(b"\0")]


# Snapshots and backups


def _manifest(data: bytes) -> None:
    with suppress(ManifestDamage):
        assert seal_manifest(unseal_manifest(data)) == data
    with suppress(ValueError):
        assert encode_manifest(decode_manifest(data)) == data


def _manifests() -> list[bytes]:
    parts = ((400, b"d" * 32), (8, b"e" * 32))
    return [encode_manifest(Manifest(snapshot_point(7), parts, installed)) for installed in (False, True)]


def _part(data: bytes) -> None:
    """Read a part of a snapshot in chunks of 100 bytes."""
    reader = FrameReader(len(data))
    with suppress(ValueError):
        chunks = [chunk for at in range(0, len(data), 100) for chunk in reader.feed(data[at : at + 100])]
        reader.finish()
        assert b"".join(map(frame, chunks)) == data


_CHUNK = struct.Struct("<H")


def split_chunks(data: bytes) -> Iterator[bytes]:
    """Split the input into snapshot chunks, each of which is prefixed with its length."""
    at = 0
    while at + _CHUNK.size <= len(data):
        [size] = _CHUNK.unpack_from(data, at)
        at += _CHUNK.size + size
        yield data[at - size : at]


def join_chunks(chunks: Iterator[bytes]) -> bytes:
    return b"".join(_CHUNK.pack(len(chunk)) + chunk for chunk in chunks)


@dataclass
class _Board:
    owner: tuple[str, int] | None = None
    boards: dict[int, _Board] = field(default_factory=dict)
    notes: Any = None


def _function_machine() -> FunctionStateMachine:
    return FunctionStateMachine(_Board(), lambda state, command: None)


def _function_state(data: bytes) -> None:
    machine = _function_machine()
    try:
        machine.start_from(data)
    except ConversionError:
        return
    machine.start_from(b"".join(machine.snapshot()))


def _function_states() -> list[bytes]:
    machine, found = _function_machine(), []
    machine.state = _Board(("me", 1), {1: _Board(notes={"a": {1, 2}}), 2: _Board()}, deque([Counter("ab"), [1.5]], 3))
    for most in (1, 4, 100):
        with mock.patch.object(_slices, "MAX_STEP_VALUES", most):
            found.append(b"".join(machine.snapshot()))
    return found


def _sessions(data: bytes) -> None:
    loader = SessionLoader()
    with suppress(ValueError):
        for chunk in split_chunks(data):
            loader.feed(chunk)
        if loader.table is not None:
            list(loader.table.snapshot())
            loader.table.look_up(5, 2, 1000, b"p")


def _session_tables() -> list[bytes]:
    table = SessionTable()
    for session in (5, 6):
        table.register(session, 100, SessionSettings(60_000, 8, 4, 1 << 20).encode())
        for sequence in (1, 2):
            assert table.look_up(session, sequence, 200, b"p") is None
            table.keep(session, sequence, b"p", 10, bytes(600 * sequence))
    return [join_chunks(table.snapshot())]


_BACKUP = struct.Struct("<8sII32s")


def _backup(data: bytes) -> None:
    if len(data) >= _BACKUP.size:
        magic, version, length, _ = _BACKUP.unpack_from(data)
        body = data[_BACKUP.size : _BACKUP.size + length]
        digest = sha256(magic + struct.pack("<II", version, length) + body).digest()
        data = _BACKUP.pack(magic, version, length, digest) + data[_BACKUP.size :]
    with suppress(BackupDamage):
        BackupFile(io.BytesIO(data)).verify()


# Entries of the log


def _membership(data: bytes) -> None:
    with suppress(ValueError):
        found = Membership.decode(data)
        assert Membership.decode(found.encode()) == found


def _members(data: bytes) -> None:
    with suppress(ValueError):
        decode_members(data)


_TYPES = declare_raft_types()


def _plain(data: bytes) -> None:
    with suppress(ConversionError):
        _TYPES.decode_request(data)


def _plain_values() -> list[bytes]:
    values: list[Any] = [1 << 70, float("inf"), (1, {2}), frozenset("a"), {1: 2}, Counter("aa"), deque([1], 5)]
    values += [decimal.Decimal("1.5"), uuid.UUID(int=5), dt.datetime(2026, 1, 1, tzinfo=dt.UTC), dt.timedelta(1)]
    return [_TYPES.encode_request(value) for value in [*values, values]]


# The configuration


@cache
def _directory() -> tempfile.TemporaryDirectory[str]:
    return tempfile.TemporaryDirectory()


def _config(data: bytes) -> None:
    path = os.path.join(_directory().name, "node.toml")
    with open(path, "wb") as file:
        file.write(data)
    try:
        load_config(path)
    except ConfigFileError as error:
        assert str(error).isprintable(), str(error)


def _configs() -> list[bytes]:
    raft = "[raft]\nelection_timeout_min_ms = 150\n[storage]\nsegment_bytes = 4_194_304\n[log]\nlevel = 'info'\n"
    return [text.encode() for text in (BOOTSTRAP, JOIN, BOOTSTRAP + raft)]


TARGETS = {
    "response": Target(_response, _responses, 2),
    "backup": Target(_backup, lambda: [real_snapshot().file(), back_up_directory(Directory(1, (1, 4)).disk, "/log")]),
    "calls": Target(partial(check_calls, _ECHO), _batches, 0, runs=2000),
    "client-http": Target(http_check("client", partial(serve_clients, _ECHO)), _client_requests, runs=2000),
    "config": Target(_config, _configs),
    "forwarded-error": Target(_forwarded_error, _forwarded_errors),
    "function-state": Target(_function_state, _function_states),
    "identity": Target(lambda data: _small_file(IDENTITY_NAME, read_identity, data), _identities, _SMALL_FILE.size),
    "run_ids": Target(lambda data: _small_file(RUN_IDS_NAME, read_run_ids, data), _run_ids, _SMALL_FILE.size),
    "log": Target(open_log, segment_seeds, runs=1000),
    "manifest": Target(_manifest, _manifests, 0),
    "members": Target(_members, lambda: [encode_members("c", [InitialMember(n, f"a:{n}") for n in (1, 2)])], 0),
    "membership": Target(_membership, lambda: [MEMBERSHIP.encode()], 0),
    "part": Target(_part, lambda: [b"".join(map(frame, (b"abc", b"", b"d" * 300)))]),
    "peer-http": Target(http_check("peer", _serve_peers), _peer_requests, runs=2000),
    "plain": Target(_plain, _plain_values, 0),
    "record": Target(_record, _records),
    "request": Target(
        _request,
        _requests,
        1,
    ),
    "sessions": Target(_sessions, _session_tables),
    "stream": Target(_stream, _streams, runs=2000),
}
