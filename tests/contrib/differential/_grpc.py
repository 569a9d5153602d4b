"""A blocking gRPC client that takes and returns the JSON of etcd's gateway, so that one comparison serves both."""

from __future__ import annotations

import json
import socket
from typing import Final
from urllib.parse import unquote

import msgspec
from h2 import events
from h2.connection import H2Connection

from tests.contrib.kits.kv.etcd_messages import RPCS, Rpc
from tests.kits.web.grpc import framed, request_headers
from zlayer_consensus.contrib.kv._etcd import json as etcd_json

__all__ = ["GrpcConnection"]

_METHODS: Final = {
    "range": "Range",
    "put": "Put",
    "deleterange": "DeleteRange",
    "txn": "Txn",
    "compaction": "Compact",
    "watch": "Watch",
    "grant": "LeaseGrant",
    "revoke": "LeaseRevoke",
    "keepalive": "LeaseKeepAlive",
    "timetolive": "LeaseTimeToLive",
    "leases": "LeaseLeases",
}


class GrpcConnection:
    """Runs one call at a time. It has the methods of ``HTTPConnection`` and of its response."""

    _rpc: Rpc

    def __init__(self, host: str, port: int, timeout: float) -> None:
        self._socket = socket.create_connection((host, port), timeout)
        self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._h2 = H2Connection()
        self._h2.initiate_connection()
        self._data = bytearray()
        self._headers: dict[bytes, bytes] = {}

    def close(self) -> None:
        self._socket.close()

    def request(self, _method: str, url: str, body: bytes) -> None:
        rpc = self._rpc = RPCS[_METHODS[url.rpartition("/")[2]]]
        fields = msgspec.to_builtins(etcd_json.decode(rpc.request, body), builtin_types=(bytes,))
        rest, stream = framed(rpc.encode(fields)), self._h2.get_next_available_stream_id()
        self._headers.clear()
        self._h2.send_headers(stream, request_headers(rpc.path))
        while rest:
            if size := min(self._h2.local_flow_control_window(stream), 16 << 10):
                self._h2.send_data(stream, rest[:size], end_stream=len(rest) <= size)
                rest = rest[size:]
            else:
                self._receive()
        self._socket.sendall(self._h2.data_to_send())

    def getresponse(self) -> GrpcConnection:
        return self

    def read(self) -> bytes:
        while b"grpc-status" not in self._headers:
            self._receive()
        return self.readline()

    def readline(self) -> bytes:
        while (end := 5 + int.from_bytes(self._data[1:5])) > len(self._data):
            if b"grpc-status" in self._headers:
                code = self._headers[b"grpc-status"].decode()
                # Go's client identifies errors by their text. A transaction can be invalid in several ways at once.
                if (self._rpc.name, code) != ("Txn", "3"):
                    code += f": {unquote(self._headers[b'grpc-message'])}"
                return json.dumps({"error": "", "code": code}).encode()
            self._receive()
        response = self._rpc.decode(bytes(self._data[5:end]))
        del self._data[:end]
        for event in response.get("events", ()):
            event["type"] = "DELETE" if event.get("type") == 1 else event.get("type")
        is_stream = self._rpc.name in ("Watch", "LeaseKeepAlive")
        return etcd_json.encode_line(response) if is_stream else etcd_json.encode(response)

    def _receive(self) -> None:
        self._socket.sendall(self._h2.data_to_send())
        data = self._socket.recv(1 << 16)
        assert data, "the server has closed the connection"
        for event in self._h2.receive_data(data):
            if isinstance(event, events.ResponseReceived | events.TrailersReceived):
                self._headers.update(event.headers)
            elif isinstance(event, events.DataReceived):
                self._data += event.data
                self._h2.acknowledge_received_data(event.flow_controlled_length, event.stream_id)
