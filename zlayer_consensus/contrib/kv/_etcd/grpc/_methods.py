"""The methods of etcd's services. Each translates to a call of the key-value service."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from typing import Any, Final, TypedDict, get_type_hints

import attrs
from msgspec import Struct

from ....._access.admission import Admission
from ....._access.rights import Principal
from ....._http import Head, HttpRequest
from ..._model import Range, RangeResult
from ..._service import KeyValueService
from .. import requests, responses
from .._errors import Code
from ._call import Call, GrpcError, Method
from ._protobuf import decode, encode
from ._streams import KeepAliveStream, WatchStream

_MAX_TIMEOUT: Final = 600.0
_RAISE_ALARM: Final = 1
_SERVING = 1
_NOT_SERVING = 2
_STATUS: Final = "maintenance/status"
_PUBLIC_PROBE: Final = "cluster/member/list"
_UNIMPLEMENTED: Final = {
    "etcdserverpb.Cluster": {
        "MemberAdd": "use zconsensus member add",
        "MemberRemove": "use zconsensus member remove",
        "MemberUpdate": "use zconsensus member move",
        "MemberPromote": "use zconsensus member promote",
    },
    "etcdserverpb.Maintenance": {
        "Hash HashKV": "the members compare their states by themselves; use zconsensus doctor",
        "Snapshot": "use zconsensus backup",
        "MoveLeader": "use zconsensus transfer",
    },
    "etcdserverpb.Auth": {
        "AuthEnable AuthDisable AuthStatus UserAdd UserGet UserList UserDelete UserChangePassword UserGrantRole "
        "UserRevokeRole RoleAdd RoleGet RoleList RoleDelete RoleGrantPermission RoleRevokePermission": (
            "clients and their rights are set in the configuration file of each node"
        ),
    },
    "v3lockpb.Lock": {"Lock Unlock": "use zconsensus kv lock, or etcdctl lock"},
    "v3electionpb.Election": {"Campaign Proclaim Leader Observe Resign": "use etcdctl elect"},
}
"""What to do instead of the methods that are not served, by service."""


class AlarmRequest(Struct):
    """List, raise or clear alarms. There never is one to list or to clear."""

    action: int = 0


class HealthCheckRequest(Struct):
    """Ask whether a service can be used; without a name, the whole server."""

    service: str = ""


class HealthCheckResponse(TypedDict):
    """Whether it can."""

    status: int


@attrs.frozen
class Services:
    """Serves etcd's services for one node.

    :param check_password: takes an admitted call, a name and a password. It raises if they do not match.
    :param identify: returns the client of a public call, or None if it is unknown.
    :param not_ready: returns why the node cannot serve, or an empty string.
    """

    _store: KeyValueService
    _responder: responses.Responder
    _admission: Admission
    _check_password: Callable[[HttpRequest, str, str], None]
    _identify: Callable[[Head], Principal | None]
    _not_ready: Callable[[], str]

    def methods(self) -> dict[bytes, Method]:
        """Return the methods by their paths."""
        served = {
            "KV/Range": Method(self._range, "kv/range"),
            "KV/Put": self._command("kv/put", requests.PutRequest, responses.of_put),
            "KV/DeleteRange": self._command("kv/deleterange", requests.DeleteRangeRequest, responses.of_delete),
            "KV/Txn": self._command("kv/txn", requests.TxnRequest, responses.of_txn),
            "KV/Compact": self._command("kv/compaction", requests.CompactionRequest, responses.header_only),
            "Watch/Watch": self._stream("watch", WatchStream),
            "Lease/LeaseGrant": self._command("lease/grant", requests.LeaseGrantRequest, responses.of_lease),
            "Lease/LeaseRevoke": self._command("lease/revoke", requests.LeaseRevokeRequest, responses.header_only),
            "Lease/LeaseKeepAlive": self._stream("lease/keepalive", KeepAliveStream),
            "Lease/LeaseTimeToLive": self._command(
                "lease/timetolive", requests.LeaseTimeToLiveRequest, responses.of_time_to_live
            ),
            "Lease/LeaseLeases": Method(self._leases, "lease/leases"),
            "Cluster/MemberList": Method(self._members, _PUBLIC_PROBE),
            "Maintenance/Status": Method(self._status, _STATUS),
            "Maintenance/Alarm": Method(self._alarm, _STATUS),
            "Maintenance/Defragment": Method(self._defragment, _STATUS),
            "Auth/Authenticate": Method(self._authenticate, "auth/authenticate"),
        }
        methods = {f"/etcdserverpb.{path}".encode(): method for path, method in served.items()}
        methods[b"/grpc.health.v1.Health/Check"] = Method(self._health, _PUBLIC_PROBE)
        for service, hints in _UNIMPLEMENTED.items():
            for names, hint in hints.items():
                for name in names.split():
                    methods[f"/{service}/{name}".encode()] = Method(partial(_refuse, name, hint), "auth/authenticate")
        return methods

    def _command(
        self,
        like: str,
        kind: type[requests.CommandRequest],
        response_of: Callable[[responses.Header, Any], Mapping[str, object]],
    ) -> Method:
        """Return a method whose request is one command."""
        response_kind = get_type_hints(response_of)["return"]

        async def serve(call: Call) -> bytes:
            command = decode(kind, await call.request()).translate()
            result = (await self._store.execute(call.client, command, timeout=_timeout(call))).result
            return encode(response_kind, response_of(self._responder.header(result.revision), result))

        return Method(serve, like)

    def _stream(self, like: str, kind: type[WatchStream | KeepAliveStream]) -> Method:
        return Method(
            lambda call: kind(call, self._admission, self._store, self._responder).serve(), like, endless=True
        )

    async def _range(self, call: Call) -> bytes | None:
        """Serve ``Range``. A message starts with its length, so a large range is read twice: first only to measure."""
        message = decode(requests.RangeRequest, await call.request())
        request = message.translate()
        stale = message.serializable
        if stale:
            await self._store.catch_up(_timeout(call))
        header = self._responder.header(stale=True)  # before the read, so that the term is not newer than the data
        keys = length = 0

        def measure(part: RangeResult) -> None:
            nonlocal keys, length
            keys += len(part.kvs)
            length += len(_encode_keys(part))

        read = self._store.range(call.client, request, stale=stale, timeout=_timeout(call), on_part=measure)
        result = (await read).result
        header = {**(header if stale else self._responder.header()), "revision": result.revision}
        if not keys:
            return encode(responses.RangeResponse, responses.of_range(header, result))
        measure(result)
        result = attrs.evolve(result, kvs=())
        start = encode(responses.RangeResponse, responses.of_range(header, result))
        await call.send(start, len(start) + length)
        await self._write_keys(call, attrs.evolve(request, limit=keys, revision=request.revision or result.revision))
        return None

    async def _write_keys(self, call: Call, request: Range) -> None:
        def write(part: RangeResult) -> Awaitable[None]:
            return call.write(_encode_keys(part))

        await write((await self._store.range(call.client, request, stale=True, on_part=write)).result)

    async def _leases(self, call: Call) -> bytes:
        await call.request()
        return await self._responder.leases(
            call.client,
            lambda part, _is_first, _is_last: encode(responses.LeaseLeasesResponse, part),
            timeout=_timeout(call),
        )

    async def _members(self, call: Call) -> bytes:
        await call.request()
        members = self._responder.members(is_authenticated=self._identify(call.head) is not None)
        return encode(responses.MemberListResponse, members)

    async def _status(self, call: Call) -> bytes:
        await call.request()
        return encode(responses.StatusResponse, await self._responder.status(_timeout(call)))

    async def _health(self, call: Call) -> bytes:
        if decode(HealthCheckRequest, await call.request()).service:
            raise GrpcError(Code.NOT_FOUND, "unknown service")
        return encode(HealthCheckResponse, {"status": _NOT_SERVING if self._not_ready() else _SERVING})

    async def _alarm(self, call: Call) -> bytes:
        if decode(AlarmRequest, await call.request()).action == _RAISE_ALARM:
            await _refuse("Raising an alarm", "alarms start and end by themselves; use zconsensus status", call)
        return await self._header_only()

    async def _defragment(self, call: Call) -> bytes:
        """Do nothing: the store has no file that could be fragmented."""
        await call.request()
        return await self._header_only()

    async def _header_only(self) -> bytes:
        return encode(responses.Response, {"header": self._responder.header(await self._responder.revision())})

    async def _authenticate(self, call: Call) -> bytes:
        request = decode(requests.AuthenticateRequest, await call.request())
        self._check_password(call.admitted, request.name, request.password)
        return encode(responses.AuthenticateResponse, self._responder.authenticated(request.password))


async def _refuse(name: str, hint: str, _call: Call) -> None:
    raise GrpcError(Code.UNIMPLEMENTED, f"{name} is not implemented: {hint}")


def _timeout(call: Call) -> float | None:
    """Return the time that the client is willing to wait. The node holds a call so long during an election."""
    return call.timeout and min(call.timeout, _MAX_TIMEOUT)


def _encode_keys(part: RangeResult) -> bytes:
    return encode(responses.RangeResponse, {"kvs": responses.of_range({}, part)["kvs"]})
