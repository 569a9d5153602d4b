"""Status and administration over HTTP: health, members, leadership transfer, snapshots, sessions."""

from __future__ import annotations

import math
import re
import time
from typing import TYPE_CHECKING, Annotated, Any, Final, Literal

from attrs import evolve
from msgspec import Meta, Struct
from twisted.web.iweb import IRequest

from ..._addresses import address_rule
from ..._version import VERSION
from ...admission import Kind
from ...errors import TargetMismatch
from ...kv import KeyValueMachine, Right
from ...node import ConsensusNode, Metrics
from ...raft import LogId
from ...web import LimitedSite
from .._backups import ScheduledBackups
from ..config._clients import Clients
from ..process._gc import CollectorStats
from ._access import Policy, principal_of
from ._components import Components
from ._http import (
    MAX_JSON_BYTES,
    ApiError,
    Options,
    bad,
    invalid_field,
    read_json,
    reply_json,
)
from ._routes import ADMINISTER, HEALTH, STATUS, route

if TYPE_CHECKING:
    from ...tls import ListenerTls

_ID: Final = re.compile(r"[0-9]{1,19}", re.ASCII)
_OPTIONS: Final = ("forward", "timeout")


def _optional_address_rule(address: str) -> str | None:
    return address_rule(address) if address else None


_NodeId = Annotated[int, Meta(ge=1, le=(1 << 63) - 1)]
_Address = Annotated[str, Meta(description="an address, host:port"), address_rule]
_OptionalAddress = Annotated[str, Meta(description="an address, host:port"), _optional_address_rule]


class _NoFields(Struct):
    pass


class _NewMember(Struct):
    id: _NodeId
    peer_address: _Address
    client_address: _OptionalAddress = ""
    role: Literal["learner", "voter"] = "learner"
    auto_promote: bool | None = None
    wait: bool | None = None


class _NewAddresses(Struct):
    peer_address: _Address
    client_address: _OptionalAddress = ""


class _Replacement(Struct):
    peer_address: _OptionalAddress = ""


class _Transfer(Struct):
    target: _NodeId | None = None


class _Snapshot(Struct):
    id: _NodeId = 0


class AdminApi:
    """Serves status and administration of one node.

    :param node: the :class:`~zlayer_consensus.node.ConsensusNode`.
    :param machine: its state machine. The status shows the digest of a key-value store.
    :param clients: the clients that the configuration names.
    """

    def __init__(self, node: ConsensusNode, machine: Any, components: Components, clients: Clients) -> None:
        self._node = node
        self._machine = machine
        self._components = components
        tls = components.certificates.get("client")
        self._open = not clients and not (tls is not None and tls.authority)
        self._clients = clients

    # --- status

    # HAProxy checks with OPTIONS, by default.
    @route("GET OPTIONS", "/health", HEALTH)
    def health(self, request: IRequest) -> bytes:
        """Serve ``GET /health``: 200 unless the node has stopped. The body has etcd's fields, too.

        Unlike in etcd, the status stays 200 without a leader: supervisors restart a node that fails this check.
        """
        alone = Options(request.uri, ("serializable", "exclude")).choice("serializable", ("true", "false")) == "true"
        if self._node.metrics().stopped:
            raise ApiError(503, "node_stopped", "the node has stopped")
        reason = "" if alone or self._node.leader_id is not None else "RAFT NO LEADER"
        return reply_json(request, {"status": "live", "health": "false" if reason else "true", "reason": reason})

    @route("GET OPTIONS", "/ready", HEALTH)
    def ready(self, request: IRequest) -> bytes:
        """Serve ``GET /ready``: 200 if this node has caught up, so that another may be stopped."""
        Options(request.uri, ())
        metrics = self._node.metrics()
        if not metrics.ready:
            raise ApiError(503, "not_ready", metrics.not_ready, {b"retry-after": b"1"})
        return reply_json(request, {"status": "ready", "leader_id": metrics.leader_id})

    @route("GET", "/v1/status", STATUS)
    def status(self, request: IRequest) -> bytes:
        """Serve ``GET /v1/status``."""
        Options(request.uri, ())
        # Read in the same step as the digest, so that the digest belongs to ``metrics.last_applied``.
        metrics = self._node.metrics()
        # While a snapshot replaces the state, it has no content.
        has_keys = isinstance(self._machine, KeyValueMachine) and not metrics.replacing
        store = self._machine if has_keys else None
        # Two digests, before and after a write, would let a client check guesses of what was written.
        digest = None if store is None or not principal_of(request).client.may(Right.READ) else store.digest().hex()
        leader = None if metrics.leader_id is None else self._node.member(metrics.leader_id)
        value = {
            "id": metrics.node_id,
            "name": metrics.name,
            "version": VERSION,
            "application_version": metrics.understands.application,
            "cluster_version": metrics.membership.levels.application,
            "time_ms": int(time.time() * 1000),
            "cluster_id": metrics.cluster_id.hex(),
            "incarnation": metrics.incarnation.hex(),
            "role": metrics.role,
            "term": metrics.term,
            "leader_id": metrics.leader_id,
            "leader_client_address": leader.client_address if leader else None,
            "commit_index": metrics.commit_index,
            "last_applied": metrics.last_applied,
            "durable": metrics.durable,
            "last": _log_id(metrics.last),
            "purged": metrics.purged,
            "snapshot": _log_id(metrics.snapshot),
            "snapshot_problem": metrics.snapshot_problem or None,
            "failing_tasks": dict(metrics.failing_tasks),
            "ready": metrics.ready,
            "not_ready": metrics.not_ready or None,
            "remedy": metrics.remedy or None,
            "recovered": metrics.recovered,
            "stopped": metrics.stopped,
            "full": metrics.full,
            "free_bytes": metrics.free_bytes,
            "needed_bytes": metrics.needed_bytes,
            "pending_proposals": metrics.pending_proposals,
            "members": _members(metrics.membership),
            "joint": metrics.membership.joint,
            "feature_levels": {
                "cluster": str(metrics.membership.levels),
                "node": str(metrics.understands),
                "held_back_by": list(metrics.held_back_by),
            },
            "replication": [_peer(peer, each) for peer, each in sorted(metrics.replication.items())],
            "digest": None if digest is None else {"index": metrics.last_applied, "value": digest},
            "agreement": _agreement(metrics.digest),
            "loop": _loop(metrics.loop),
            "collector": _collector(self._components.collector_stats),
            "clients": _clients(self._components.site),
            "open": self._open,
            "rights": self._clients.rights() if principal_of(request).client.may(Right.ADMINISTER) else None,
            "certificates": {name: _certificate(tls) for name, tls in self._components.certificates.items()},
            "backup": _backup(self._components.backups),
        }
        return reply_json(request, value | self.store_status(metrics))

    def store_status(self, metrics: Metrics) -> dict[str, Any]:
        """Return the field ``store`` of the status; no field with another application, or while it is replaced."""
        machine, service = self._machine, self._components.store
        if service is None or metrics.replacing:
            return {}
        store = {
            "revision": machine.revision,
            "compacted_revision": machine.compacted_revision,
            "keys": len(machine),
            "leases": machine.leases,
            "watches": service.watches,
            "memory_bytes": machine.memory_bytes,
            "quota_bytes": self._components.quota_bytes,
        }
        return {"store": store}

    @route("GET", "/v1/members", Policy(None, Kind.ADMINISTRATION, "administration"))
    def members(self, request: IRequest) -> bytes:
        """Serve ``GET /v1/members``."""
        Options(request.uri, ())
        metrics = self._node.metrics()
        if not metrics.membership.members:  # clients then ask another node
            raise ApiError(503, "not_ready", metrics.not_ready, {b"retry-after": b"1"})
        return _show_members(request, metrics.membership)

    # --- administration

    @route("POST", "/v1/members", ADMINISTER)
    async def add_member(self, request: IRequest) -> bytes:
        """Serve ``POST /v1/members``."""
        keywords = Options(request.uri, _OPTIONS).keywords
        body = read_json(request, _NewMember)
        member = body.id, body.peer_address, body.client_address
        if body.role == "voter":
            if body.auto_promote is not None or body.wait is not None:
                name = "wait" if body.auto_promote is None else "auto_promote"
                raise invalid_field(name, "applies to learners only; a voter has caught up before the response")
            membership = await self._node.add_voter(*member, **keywords)
        else:
            membership = await self._node.add_learner(
                *member, blocking=bool(body.wait), auto_promote=bool(body.auto_promote), **keywords
            )
        return _show_members(request, membership)

    @route("POST", "/v1/members/<node_id>/promote", ADMINISTER)
    async def promote(self, request: IRequest, node_id: str) -> bytes:
        """Serve ``POST /v1/members/{id}/promote``."""
        keywords = Options(request.uri, _OPTIONS).keywords
        read_json(request, _NoFields)
        number = _path_id(node_id)
        # Without an address: the leader knows the member's address, and whether it is a member.
        membership = await self._node.add_voter(number, **keywords)
        return _show_members(request, membership)

    @route("POST", "/v1/members/<node_id>/replace", ADMINISTER)
    async def replace_member(self, request: IRequest, node_id: str) -> bytes:
        """Serve ``POST /v1/members/{id}/replace``."""
        keywords = Options(request.uri, _OPTIONS).keywords
        address = read_json(request, _Replacement).peer_address
        membership = await self._node.replace_member(_path_id(node_id), address, **keywords)
        return _show_members(request, membership)

    @route("DELETE", "/v1/members/<node_id>", evolve(ADMINISTER, body=0))
    async def remove_member(self, request: IRequest, node_id: str) -> bytes:
        """Serve ``DELETE /v1/members/{id}``."""
        options = Options(request.uri, (*_OPTIONS, "retain", "force"))
        flags = {name: options.choice(name, ("yes", "no")) == "yes" for name in ("retain", "force")}
        number = _path_id(node_id)
        if number in self._node.learner_ids:
            if flags["retain"]:
                raise bad("retain", f"node {number} is a learner already; retain applies to voters only")
            membership = await self._node.remove_learner(number, **options.keywords)
        else:
            membership = await self._node.remove_voter(number, **flags, **options.keywords)
        return _show_members(request, membership)

    @route("PUT", "/v1/members/<node_id>/address", ADMINISTER)
    async def change_address(self, request: IRequest, node_id: str) -> bytes:
        """Serve ``PUT /v1/members/{id}/address``."""
        options = Options(request.uri, (*_OPTIONS, "force"))
        force = options.choice("force", ("yes", "no")) == "yes"
        body = read_json(request, _NewAddresses)
        membership = await self._node.change_address(
            _path_id(node_id), body.peer_address, body.client_address, force=force, **options.keywords
        )
        return _show_members(request, membership)

    @route("POST", "/v1/transfer", ADMINISTER)
    async def transfer(self, request: IRequest) -> bytes:
        """Serve ``POST /v1/transfer``."""
        keywords = Options(request.uri, _OPTIONS).keywords
        leader_id = await self._node.transfer_leadership(read_json(request, _Transfer).target, **keywords)
        return reply_json(request, {"leader_id": leader_id})

    @route("POST", "/v1/snapshot", ADMINISTER)
    async def snapshot(self, request: IRequest) -> bytes:
        """Serve ``POST /v1/snapshot``: this node takes one now."""
        Options(request.uri, ())
        wanted = read_json(request, _Snapshot).id
        if wanted not in (0, self._node.node_id):
            raise TargetMismatch(self._node.node_id, wanted)
        await self._node.trigger("snapshot")
        return reply_json(request, {"snapshot": _log_id(self._node.metrics().snapshot)})

    @route("POST", "/v1/check", ADMINISTER)
    async def check_writes(self, request: IRequest) -> bytes:
        """Serve ``POST /v1/check``: an entry that changes nothing goes through the log, and back to this node."""
        timeout = Options(request.uri, ("timeout",)).timeout
        read_json(request, _NoFields)
        return reply_json(request, {"index": await self._node.check_writes(timeout=timeout)})

    @route("POST", "/v1/sessions", Policy(Right.WRITE, Kind.DATA, "session", MAX_JSON_BYTES, some_keys=True))
    async def open_session(self, request: IRequest) -> bytes:
        """Serve ``POST /v1/sessions``."""
        keywords = Options(request.uri, _OPTIONS).keywords
        read_json(request, _NoFields)
        session = await self._node.register_session(owner=principal_of(request).client.name, **keywords)
        return reply_json(request, {"session": session})


def _path_id(text: str) -> int:
    if not _ID.fullmatch(text) or not 0 < int(text) < 1 << 63:
        raise ApiError(400, "invalid_path", "a member's id is a number from 1 to 2^63 - 1", field="id")
    return int(text)


def _show_members(request: IRequest, membership: Any) -> bytes:
    return reply_json(request, {"members": _members(membership), "joint": membership.joint})


def _members(membership: Any) -> list[dict[str, Any]]:
    return [
        {
            "id": node_id,
            "name": member.name,
            "role": "voter" if node_id in membership.all_voters else "learner",
            "auto_promote": node_id in membership.auto_promote,
            "peer_address": member.peer_address,
            "client_address": member.client_address,
            "former_address": member.former_address,
            "planned": member.planned,
            "incarnation": member.incarnation.hex(),
        }
        for node_id, member in sorted(membership.members.items())
    ]


def _log_id(position: LogId | None) -> dict[str, int] | None:
    return None if position is None else position._asdict()


def _peer(peer: int, metrics: Any) -> dict[str, Any]:
    contact = metrics.last_contact
    return {
        "id": peer,
        "match_index": metrics.match_index,
        "next_index": metrics.next_index,
        "state": metrics.state,
        "lag": metrics.lag,
        "alarmed": metrics.alarmed,
        "full": metrics.full,
        "transport": metrics.transport,
        "last_contact": round(contact, 3) if contact is not None and math.isfinite(contact) else None,
    }


def _agreement(digest: Any) -> dict[str, Any] | None:
    if digest is None:
        return None
    return {
        "kind": digest.kind,
        "index": digest.index,
        "agreed": digest.agreed,
        "alarm": digest.alarm or None,
        "alarms": digest.alarms,
    }


def _loop(loop: Any) -> dict[str, float] | None:
    if loop is None:
        return None
    return {
        "interval_ms": _ms(loop.interval),
        "longest_ms": _ms(loop.longest),
        "longest_recent_ms": _ms(loop.longest_recent),
        "longest_work_ms": _ms(loop.longest_work),
        "stalls": loop.stalls,
        "own_stalls": loop.own_stalls,
    }


def _collector(collector_stats: CollectorStats | None) -> dict[str, float] | None:
    if collector_stats is None:
        return None
    return {
        "full": collector_stats.full,
        "longest_full_ms": _ms(collector_stats.longest_full),
        "longest_young_ms": _ms(collector_stats.longest_young),
    }


def _clients(site: LimitedSite | None) -> dict[str, int] | None:
    if site is None:
        return None
    return {"connections": site.connections, "limit": site.limits.connections, "refused": site.admission.refused}


def _backup(backups: ScheduledBackups | None) -> dict[str, Any] | None:
    if backups is None:
        return None
    last = backups.last
    return {
        "file": last.file if last else None,
        "time_ms": last.time_ms if last else None,
        "problem": backups.problem or None,
    }


def _certificate(tls: ListenerTls) -> dict[str, Any]:
    return {"expires_ms": int(tls.expires.timestamp() * 1000), "revoked": tls.revoked, "problem": tls.problem or None}


def _ms(seconds: float) -> float:
    return round(seconds * 1000, 1)
