"""The client's side of etcd's gRPC methods: their paths, and their messages as dictionaries."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final, NamedTuple

from google.protobuf.message import Message

from zlayer_consensus.contrib.kv._etcd import requests, responses
from zlayer_consensus.contrib.kv._etcd.grpc._methods import AlarmRequest
from zlayer_consensus.contrib.kv._etcd.grpc._protobuf import message_class
from zlayer_consensus.contrib.kv._etcd.grpc._streams import WatchRequest


class Rpc(NamedTuple):
    service: str
    name: str
    request: Any
    response: type

    @property
    def path(self) -> str:
        return f"/etcdserverpb.{self.service}/{self.name}"

    def encode(self, fields: Mapping[str, Any]) -> bytes:
        return message_class(self.request)(**fields).SerializeToString()

    def decode(self, data: bytes) -> Any:
        """Return the fields of a response that are not empty."""
        return _plain(message_class(self.response).FromString(data))


def _plain(value: Any) -> Any:
    if isinstance(value, Message):
        return {field.name: _plain(each) for field, each in value.ListFields()}
    return value if isinstance(value, bytes | str | int) else [_plain(each) for each in value]


RPCS: Final = {
    rpc.name: rpc
    for rpc in (
        Rpc("KV", "Range", requests.RangeRequest, responses.RangeResponse),
        Rpc("KV", "Put", requests.PutRequest, responses.PutResponse),
        Rpc("KV", "DeleteRange", requests.DeleteRangeRequest, responses.DeleteRangeResponse),
        Rpc("KV", "Txn", requests.TxnRequest, responses.TxnResponse),
        Rpc("KV", "Compact", requests.CompactionRequest, responses.Response),
        Rpc("Watch", "Watch", WatchRequest, responses.WatchResponse),
        Rpc("Lease", "LeaseGrant", requests.LeaseGrantRequest, responses.LeaseResponse),
        Rpc("Lease", "LeaseRevoke", requests.LeaseRevokeRequest, responses.Response),
        Rpc("Lease", "LeaseKeepAlive", requests.LeaseKeepAliveRequest, responses.LeaseResponse),
        Rpc("Lease", "LeaseTimeToLive", requests.LeaseTimeToLiveRequest, responses.LeaseTimeToLiveResponse),
        Rpc("Lease", "LeaseLeases", requests.EmptyRequest, responses.LeaseLeasesResponse),
        Rpc("Cluster", "MemberList", requests.EmptyRequest, responses.MemberListResponse),
        Rpc("Maintenance", "Status", requests.EmptyRequest, responses.StatusResponse),
        Rpc("Maintenance", "Alarm", AlarmRequest, responses.Response),
        Rpc("Maintenance", "Defragment", requests.EmptyRequest, responses.Response),
        Rpc("Maintenance", "Snapshot", requests.EmptyRequest, responses.Response),
        Rpc("Auth", "Authenticate", requests.AuthenticateRequest, responses.AuthenticateResponse),
    )
}
