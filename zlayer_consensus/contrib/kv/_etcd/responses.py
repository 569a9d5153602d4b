"""etcd's responses, and how they are made from the store's results and the node's state.

JSON and gRPC both encode these dictionaries. Their fields are numbered like those of requests.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from enum import IntEnum
from typing import TYPE_CHECKING, Annotated, Any, Final, NewType, TypedDict

from twisted.internet.defer import Deferred, DeferredLock

from ... import kv

if TYPE_CHECKING:
    from ...._access.admission import TimeBudget
    from ...._access.rights import Principal
    from ....node import ConsensusNode

SERVER_VERSION: Final = "3.5.13"
"""The version of etcd whose protocol is served. Clients choose their paths by it, and need three plain numbers.
Kubernetes relies on requests for progress only from this version on."""
CLUSTER_VERSION: Final = "3.5.0"
EMPTY_RANGE: Final = "mvcc: watcher range is empty"
"""The reason for which a watch of no keys is refused."""
_LEASES_PER_PART: Final = 5000

Unsigned = NewType("Unsigned", int)
"""An integer that may need all 64 bits."""


class Header(TypedDict, total=False):
    """Who responds, and at which revision."""

    cluster_id: Unsigned
    member_id: Unsigned
    revision: int
    raft_term: int


class Response(TypedDict, total=False):
    """The start of every response, and the whole of some."""

    header: Header


# Keys


class _KeyValue(TypedDict):
    key: bytes
    create_revision: int
    mod_revision: int
    version: int
    value: bytes
    lease: int


class RangeResponse(Response, total=False):
    """The keys of a range."""

    kvs: list[_KeyValue]
    more: bool
    count: int


class PutResponse(Response):
    """The key as it was before a put."""

    prev_kv: _KeyValue | None


class DeleteRangeResponse(Response):
    """What was deleted."""

    deleted: int
    prev_kvs: list[_KeyValue]


class _ResponseOp(TypedDict, total=False):
    response_range: RangeResponse
    response_put: PutResponse
    response_delete_range: DeleteRangeResponse
    response_txn: TxnResponse


class TxnResponse(Response):
    """Which branch of a transaction ran, and the results of its operations."""

    succeeded: bool
    responses: list[_ResponseOp]


def _key_value(pair: kv.KeyValue) -> _KeyValue:
    key, value, create_revision, mod_revision, version, lease = pair
    return {
        "key": key,
        "create_revision": create_revision,
        "mod_revision": mod_revision,
        "version": version,
        "value": value,
        "lease": lease,
    }


def of_range(header: Header, result: kv.RangeResult) -> RangeResponse:
    """Return the response to a range."""
    return {"header": header, "kvs": list(map(_key_value, result.kvs)), "more": result.more, "count": result.count}


def of_put(header: Header, result: kv.PutResult) -> PutResponse:
    """Return the response to a put."""
    return {"header": header, "prev_kv": result.prev_kv and _key_value(result.prev_kv)}


def of_delete(header: Header, result: kv.DeleteResult) -> DeleteRangeResponse:
    """Return the response to a deletion."""
    return {"header": header, "deleted": result.deleted, "prev_kvs": list(map(_key_value, result.prev_kvs))}


def of_txn(header: Header, result: kv.TxnResult) -> TxnResponse:
    """Return the response to a transaction."""
    return {"header": header, "succeeded": result.succeeded, "responses": list(map(_operation, result.results))}


def _operation(result: kv.OperationResult) -> _ResponseOp:
    header: Header = {"revision": result.revision}
    if isinstance(result, kv.RangeResult):
        return {"response_range": of_range(header, result)}
    if isinstance(result, kv.PutResult):
        return {"response_put": of_put(header, result)}
    if isinstance(result, kv.DeleteResult):
        return {"response_delete_range": of_delete(header, result)}
    return {"response_txn": of_txn({}, result)}


def header_only(header: Header, _result: object) -> Response:
    """Return the response to a compaction or a revocation."""
    return {"header": header}


# Leases


class LeaseResponse(Response):
    """A lease that was granted or renewed. ``TTL`` is 0 if it has ended."""

    ID: int
    TTL: int


class LeaseTimeToLiveResponse(LeaseResponse):
    """How long a lease will last."""

    grantedTTL: int
    keys: list[bytes]


class _LeaseStatus(TypedDict):
    ID: int


class LeaseLeasesResponse(Response):
    """The ids of leases."""

    leases: list[_LeaseStatus]


def of_lease(header: Header, result: kv.LeaseResult) -> LeaseResponse:
    """Return the response to a grant or a keepalive."""
    return {"header": header, "ID": result.lease, "TTL": result.granted_ttl}


def of_time_to_live(header: Header, result: kv.LeaseResult) -> LeaseTimeToLiveResponse:
    """Return the response to a question about a lease."""
    keys = list(result.keys)
    return {"header": header, "ID": result.lease, "TTL": result.ttl, "grantedTTL": result.granted_ttl, "keys": keys}


# Watches


class _EventType(IntEnum):
    PUT, DELETE = range(2)


class _Event(TypedDict):
    type: _EventType
    kv: _KeyValue
    prev_kv: _KeyValue | None


class WatchResponse(Response, total=False):
    """A message of a watch. With only a header and an id, it reports progress."""

    watch_id: int
    created: bool
    canceled: bool
    compact_revision: int
    cancel_reason: str
    fragment: bool
    events: Annotated[list[_Event], 11]


def _event(event: kv.Event) -> _Event:
    kind = _EventType.DELETE if event.deleted else _EventType.PUT
    return {"type": kind, "kv": _key_value(event.kv), "prev_kv": event.prev_kv and _key_value(event.prev_kv)}


# The cluster


class _Member(TypedDict, total=False):
    ID: Unsigned
    name: str
    peerURLs: list[str]
    clientURLs: list[str]
    isLearner: bool


class MemberListResponse(Response):
    """The members of the cluster."""

    members: list[_Member]


class StatusResponse(Response):
    """The state of one member."""

    version: str
    dbSize: int
    leader: Unsigned
    raftIndex: int
    raftTerm: int
    raftAppliedIndex: int
    errors: list[str]
    dbSizeInUse: int
    isLearner: bool


class AuthenticateResponse(Response):
    """The token for a password."""

    token: str


class Responder:
    """Makes the responses that depend on the state of a node.

    :param secure: the listeners that use TLS, of ``peer`` and ``client``.
    """

    def __init__(
        self, node: ConsensusNode, store: kv.KeyValueService, budget: TimeBudget, secure: Collection[str]
    ) -> None:
        self._node = node
        self._store = store
        self._budget = budget
        self._secure = secure
        self._listing = DeferredLock()

    def header(self, revision: int = 0, *, stale: bool = False) -> Header:
        """Return the header of a response at this moment.

        :param stale: whether the response shows this node's own state. It then has the term of that state. Patroni
            distrusts a node whose term is lower than one it has seen. A lagging node learns the new term before it
            gets the entries, so with its current term it would pass off old data as new.
        """
        node = self._node
        return {
            "cluster_id": Unsigned(int.from_bytes(node.cluster_id[:8]) or 1),
            "member_id": Unsigned(node.node_id),
            "revision": revision,
            "raft_term": node.serving.applied_term if stale else node.term,
        }

    def watch_created(self, watch_id: int, watcher: kv.Watcher) -> WatchResponse:
        """Return the first message of a watch."""
        return {"header": self.header(watcher.revision, stale=True), "watch_id": watch_id, "created": True}

    async def watch_refused(self, reason: str) -> WatchResponse:
        """Return the only message of a watch that is not opened."""
        header = self.header(await self.revision(), stale=True)
        return {"header": header, "watch_id": -1, "created": True, "canceled": True, "cancel_reason": reason}

    def watch_changes(self, watch_id: int, changes: kv.Changes) -> WatchResponse:
        """Return a message with events, or with none to report progress."""
        header = self.header(changes.revision, stale=True)
        events = list(map(_event, changes.events))
        return {"header": header, "watch_id": watch_id, "fragment": changes.fragment, "events": events}

    def watch_canceled(self, watch_id: int, compact_revision: int = 0) -> WatchResponse:
        """Return the last message of a watch. Its header has no revision, because a client might resume after it."""
        header = self.header(stale=True)
        return {"header": header, "watch_id": watch_id, "canceled": True, "compact_revision": compact_revision}

    def revision(self) -> Deferred[int]:
        """Fires with the revision of this node's state."""
        return self._node.read_state(lambda machine: machine.revision, stale=True)

    def compacted_revision(self) -> Deferred[int]:
        """Fires with the oldest revision in this node's history."""
        return self._node.read_state(lambda machine: machine.compacted_revision, stale=True)

    async def leases(
        self, client: Principal, encode: Callable[[LeaseLeasesResponse, bool, bool], bytes], **options: Any
    ) -> bytes:
        """Return the encoded list of leases. One list is made at a time, because no limit counts its memory yet.

        :param encode: gets a part that is small enough for one turn, and whether that is the first and the last.
        :param options: for the wait for the leader.
        """
        await self._node.ensure_linearizable(**options)
        has_to_wait = self._listing.locked
        async with self._listing:
            if has_to_wait:  # or a long queue for the lock could overflow the stack
                await self._budget.wait()
            revision, ids = await self._store.leases(client, stale=True)
            header = self.header(revision)
            starts = range(0, len(ids) or 1, _LEASES_PER_PART)
            parts = []
            for start in starts:
                if start:
                    await self._budget.wait()
                leases: list[_LeaseStatus] = [{"ID": each} for each in ids[start : start + _LEASES_PER_PART]]
                parts.append(encode({"header": header, "leases": leases}, not start, start == starts[-1]))
            return b"".join(parts)

    def members(self, *, is_authenticated: bool) -> MemberListResponse:
        """Return the members as this node knows them; none if it belongs to no cluster yet.

        Patroni and etcdctl ask before they authenticate. So an unknown client gets the URLs for clients, and no more.
        """
        members: list[_Member] = [
            {
                "ID": Unsigned(node_id),
                "name": member.name,
                "peerURLs": self._urls("peer", member.peer_address),
                "clientURLs": self._urls("client", member.client_address),
                "isLearner": node_id in self._node.learner_ids,
            }
            for node_id, member in sorted(self._node.serving.membership.members.items())
        ]
        if is_authenticated:
            return {"header": self.header(), "members": members}
        return {"header": {}, "members": [{"clientURLs": urls} for each in members if (urls := each["clientURLs"])]}

    def _urls(self, listener: str, address: str) -> list[str]:
        if not address:
            return []
        scheme = "https" if listener in self._secure else "http"
        return [f"{scheme}://{address}"]

    def status(self, timeout: float | None) -> Deferred[StatusResponse]:
        """Fires with the status of this node."""

        def read(machine: Any) -> StatusResponse:
            metrics = self._node.metrics()
            size = max(1, machine.memory_bytes)  # clients expect the field, also of an empty store
            return {
                "header": self.header(machine.revision),
                "version": SERVER_VERSION,
                "dbSize": size,
                "leader": Unsigned(metrics.leader_id or 0),
                "raftIndex": metrics.commit_index,
                "raftTerm": metrics.term,
                "raftAppliedIndex": metrics.last_applied,
                "errors": [] if metrics.leader_id else ["etcdserver: no leader"],
                "dbSizeInUse": size,
                "isLearner": metrics.node_id in self._node.learner_ids,
            }

        return self._node.read_state(read, timeout=timeout, stale=True)

    def authenticated(self, password: str) -> AuthenticateResponse:
        """Return the response to a correct password.

        The password is the client's token, and is returned as it is. So it works at every node, and after restarts.
        """
        return {"header": self.header(), "token": password.strip()}
