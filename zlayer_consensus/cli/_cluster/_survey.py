"""Queries the status of all members of a cluster.

This machine may not reach all of them: the names in a container network do not resolve outside it, and a tunnel leads
to only one node. So one member that responds is also asked for its view of the others.
"""

from __future__ import annotations

import time
from collections.abc import Iterable, Sequence
from typing import Final

import attrs
from twisted.internet.defer import Deferred, gatherResults

from ...client import ClusterClient
from ...errors import ClusterUnreachable, ConsensusError, WrongCluster
from ...status import MemberReport, Status
from ._remote import Remote

_STATUS_TIMEOUT: Final = 3.0
"""The timeout for a member's status, in seconds. A healthy member responds within a few milliseconds."""


@attrs.frozen
class Response:
    """The result of querying a node's client address.

    :param address: the address that was queried.
    :param status: the node's status; None if there is none.
    :param error: why there is no status. Only :exc:`ClusterUnreachable` means that there was no response. None if the
        address was not queried, because only the given endpoints may be used.
    :param now_ms: the time on this machine when the response arrived.
    :param others: this node's view of the members, if it was asked for it; see ``GET /v1/cluster``.
    :param write_error: why a write at this node has failed, if one was tried.
    """

    address: str
    status: Status | None = None
    error: ConsensusError | None = None
    now_ms: int = 0
    others: Sequence[MemberReport] = ()
    write_error: ConsensusError | None = None

    @property
    def refused(self) -> bool:
        """Whether a node of this cluster has responded, but refused the request."""
        return self.error is not None and not isinstance(self.error, ClusterUnreachable | WrongCluster)


def error_text(error: ConsensusError | None) -> str:
    """Return why a call to a single node has failed, without saying that no member responds; empty for None."""
    return "; ".join(error.reasons.values()) if isinstance(error, ClusterUnreachable) else str(error or "")


async def query_members(client: ClusterClient, remote: Remote) -> list[Response]:
    """Query the status at the addresses that the user gave, and then at all members that the responses list.

    Then ask the best informed member which of them it can reach right now, since its status may be seconds old.
    """
    timeout = min(_STATUS_TIMEOUT, remote.timeout or _STATUS_TIMEOUT)

    async def ask(address: str) -> Response:
        try:
            status = await client.at(address).status(timeout=timeout)
        except ConsensusError as error:
            return Response(address, error=error)
        return Response(address, status, now_ms=int(time.time() * 1000))

    responses: dict[str, Response] = {}
    # Query them in sequence, so that their order selects the cluster, rather than which one responds first.
    for address in remote.addresses:
        if not client.cluster_id:
            responses[address] = await ask(address)
    while True:
        statuses = [each.status for each in responses.values() if each.status is not None]
        named = {member.client_address for status in statuses for member in status.members} - {""}
        unknown = {*remote.addresses, *(named if remote.discover else ())} - responses.keys()
        if not unknown:
            break
        asked = [Deferred.fromCoroutine(ask(address)) for address in sorted(unknown)]
        responses |= {each.address: each for each in await gatherResults(asked, consumeErrors=True)}
    responses |= {address: Response(address) for address in sorted(named - responses.keys())}
    best = best_informed(responses.values())
    if best is not None and best.members:
        asked_one = next(each for each in responses.values() if each.status is best)
        try:
            state = await client.at(asked_one.address).cluster(timeout=timeout)
        except ConsensusError:
            pass  # make do with the direct responses
        else:
            responses[asked_one.address] = attrs.evolve(asked_one, others=state.members)
    return [responses[address] for address in sorted(responses)]


async def check_writes(client: ClusterClient, remote: Remote, responses: Sequence[Response]) -> list[Response]:
    """Make a test write at each member that is ready. Working heartbeats do not prove that writes commit."""

    async def check(response: Response) -> Response:
        if response.status is not None and response.status.ready and not response.status.full:
            try:
                await client.at(response.address).check_writes(timeout=remote.timeout)
            except ConsensusError as error:
                return attrs.evolve(response, write_error=error)
        return response

    return await gatherResults([Deferred.fromCoroutine(check(each)) for each in responses], consumeErrors=True)


def peer_reports(responses: Iterable[Response]) -> dict[int, Status]:
    """Return the statuses that members reported to their peers, by id, for those that currently respond."""
    members = (member for each in responses for member in each.others)
    return {member.node_id: member.status for member in members if member.status and not member.silence}


def best_informed(responses: Iterable[Response]) -> Status | None:
    """Return the status of the leader or, failing that, of the most up-to-date member; None if none responds.

    A member that is ready takes precedence: a majority has confirmed its leader within the last few seconds.
    """
    heard = [each.status for each in responses if each.status is not None]
    return max(
        heard,
        key=lambda status: (status.ready, status.role == "leader", status.term, status.commit_index),
        default=None,
    )
