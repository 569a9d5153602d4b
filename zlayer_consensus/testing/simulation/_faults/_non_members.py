"""Faults that inject unexpected messages: from non-members, or replayed long after they were sent."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from random import Random
from typing import Any

from ....errors import ConsensusError
from ....network import Envelope, OperateRequest, ProposeRequest, RpcRequest
from ....raft import (
    MAX_TERM,
    NO_LOG,
    AppendRequest,
    HeartbeatRequest,
    LogId,
    RaftCore,
    Role,
    RunId,
    TimeoutNowRequest,
    VoteRequest,
)
from ..._memory_network import MemoryNetwork
from .._base._context import Context
from .._checks._checker import Checker
from .._machines._cluster import SimulatedCluster
from .._machines._host import Process

_NON_MEMBER_ID = 1000
"""The node id of the non-member. No run has that many nodes."""
_LEFT = 100_000
"""How many terms are left after ``last_terms``. No run needs more."""


class NonMemberFaults:
    """Delivers messages directly to running nodes, bypassing the network. The replies are discarded."""

    def __init__(self, context: Context, cluster: SimulatedCluster, network: MemoryNetwork, checker: Checker) -> None:
        self._context = context
        self._cluster = cluster
        self._network = network
        self._checker = checker

    def non_member(self, random: Random) -> None:
        """Let a non-member request votes or claim leadership, like a new member that some nodes do not know yet."""
        self._context.harm("non-member")
        for process in self._processes():
            if random.random() < 0.7:
                self._context.later(self._context.span(random), process.clock.enter, self._ask, process, random)
            for _ in range(20):
                self._context.later(
                    self._context.long_span(random), process.clock.enter, self._pretend, process, random
                )

    def _ask(self, process: Process, random: Random) -> None:
        core = process.internals.core
        if core is None or not core.membership.members:
            return
        term = core.term + random.choice((1, 1, 2, 5))
        requests = VoteRequest(term, core.last, 1, pre_vote=random.random() < 0.2), HeartbeatRequest(term, 0, 1)
        self._send(process, self._envelope(process, random), random.choice(requests))

    def _pretend(self, process: Process, random: Random) -> None:
        """Claim leadership of a term whose leader is not elected yet, or not known here."""
        core = process.internals.core
        if core is not None and core.term and core.membership.members and core.leader_id is None:
            self._send(process, self._envelope(process, random), HeartbeatRequest(core.term, 0, 1))

    def hostile_non_member(self, random: Random) -> None:
        """Let a non-member send messages that must have no effect."""
        self._context.harm("hostile non-member")
        for process in self._processes():
            for _ in range(10):
                self._context.later(self._context.long_span(random), process.clock.enter, self._offend, process, random)

    def _offend(self, process: Process, random: Random) -> None:
        core = process.internals.core
        if core is None or not core.membership.members or not process.internals.running:
            return
        envelope = self._envelope(process, random)
        changes, request = random.choice(list(_offences(process, core, random)))
        before = _state(core)
        self._send(process, replace(envelope, **changes), request)
        if _state(core) != before:
            text = f"node {process.host.node_id} went from {before} to {_state(core)} after {request}"
            raise self._checker.violated("non-members", text)

    def last_terms(self, random: Random) -> None:
        """Let a member announce a term near the maximum. All nodes adopt it, and the cluster must keep working."""
        processes = self._processes()
        # A founder without a configuration rightly refuses to vote in such a term.
        if len(processes) < 2 or not self._cluster.founded:
            return
        self._context.harm("last terms")
        request = VoteRequest(MAX_TERM - _LEFT, NO_LOG, 1, transfer=True)
        for target, sender in zip(processes, processes[1:] + processes[:1], strict=True):
            identity = sender.log_store.identity
            envelope = replace(
                self._envelope(target, random),
                sender_id=identity.node_id,
                sender_incarnation=identity.incarnation,
                sender_run_id=sender.log_store.run_id,
            )
            target.clock.enter(self._send, target, envelope, request)

    def replay(self, random: Random) -> None:
        """Deliver forwarded requests again, long after they were completed."""
        self._context.harm("replay")
        kept: list[tuple[str, Envelope, RpcRequest]] = []

        def tap(target: str, envelope: Envelope, request: RpcRequest) -> None:
            if isinstance(request, ProposeRequest | OperateRequest):
                kept.append((target, envelope, request))

        def again() -> None:
            self._network.tap = None
            by_address = {process.host.address: process for process in self._processes()}
            random.shuffle(kept)
            for target, envelope, request in kept:
                if target in by_address:
                    by_address[target].clock.enter(self._send, by_address[target], envelope, request)

        self._network.tap = tap
        self._context.later(self._context.long_span(random), again)

    def _processes(self) -> list[Process]:
        """Return the nodes that run as members on their own disks."""
        processes = [host.process for host in self._cluster.hosts.values() if host.own_disk is None]
        return [process for process in processes if process is not None and process.ready and process.internals.core]

    def _envelope(self, process: Process, random: Random) -> Envelope:
        mine = process.log_store.identity
        run_id = RunId(1, random.randbytes(8))
        return Envelope(mine.cluster_id, _NON_MEMBER_ID, random.randbytes(16), mine.node_id, mine.incarnation, run_id)

    def _send(self, process: Process, envelope: Envelope, request: RpcRequest) -> None:
        _ = process.node.raft_service.handle(envelope, request).addErrback(lambda failure: failure.trap(ConsensusError))


def _state(core: RaftCore) -> tuple[object, ...]:
    return core.term, core.voted_for, core.leader_id, core.role, core.last, core.commit_index, core.elapsed_ms


def _offences(process: Process, core: RaftCore, random: Random) -> Iterator[tuple[dict[str, Any], RpcRequest]]:
    """Yield messages from a non-member that must have no effect, each with the changes to its envelope."""
    far = random.choice((MAX_TERM, core.term + (1 << 32) + random.randint(1, 1000)))
    newest = LogId(min(far, core.term + 1), core.last.index + 9)
    if core.term + (1 << 32) < far <= MAX_TERM:
        yield {}, VoteRequest(far, newest, 1, transfer=random.random() < 0.5)
        yield {}, HeartbeatRequest(far, 0, 1)
        yield {}, AppendRequest(far, 1, 0, core.last, (), 0)
        yield {}, TimeoutNowRequest(far)
    if core.role is Role.LEADER:
        yield {}, VoteRequest(core.term + 1, newest, 1, transfer=True)
    if core.leader_id in core.membership.members:
        yield {}, HeartbeatRequest(core.term, 0, 1)
    if core.term_at(core.commit_index):
        yield {}, AppendRequest(core.term + 1, 1, 0, LogId(core.term + 1, core.commit_index), (), 0)
    yield {"target_run_id": process.log_store.run_id.next(b"stranger")}, HeartbeatRequest(core.term + 1, 0, 1)
