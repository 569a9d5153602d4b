"""Asks all members of a cluster how they are.

This machine may not reach all of them: the names of a container network mean nothing outside of it, and a tunnel leads
to one node. So a member that answers says how it finds the others.
"""

from __future__ import annotations

import time
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final

import attrs
from twisted.internet.defer import Deferred, gatherResults

from ...client import ConsensusClient
from ...errors import ClusterUnreachable, ConsensusError, WrongCluster
from ._remote import Remote

__all__ = ["Answer", "ask_everybody", "best_informed", "check_writes", "heard_from_others"]

_PATIENCE: Final = 3.0
"""Seconds for a member's status. One that is well answers within a few milliseconds."""


@attrs.frozen
class Answer:
    """What came back from a node's client address.

    :param address: as it was asked.
    :param status: the node's status; None if there is none.
    :param error: why there is none. Only :exc:`ClusterUnreachable` means that nobody has answered. None if the address
        was not asked, because only the given endpoints may be used.
    :param now_ms: the time of this machine when the answer came.
    :param others: how this node finds the members, if it was asked; see ``GET /v1/cluster``.
    :param write_error: why a write at this node has failed, if one was tried.
    """

    address: str
    status: Mapping[str, Any] | None = None
    error: ConsensusError | None = None
    now_ms: int = 0
    others: Sequence[Mapping[str, Any]] = ()
    write_error: ConsensusError | None = None

    @property
    def members(self) -> Sequence[Mapping[str, Any]]:
        """The members that the node knows."""
        return self.status["members"] if self.status else ()

    @property
    def refused(self) -> bool:
        """Whether a node of this cluster has answered, but refused the request."""
        return self.error is not None and not isinstance(self.error, ClusterUnreachable | WrongCluster)


async def ask_everybody(client: ConsensusClient, remote: Remote) -> list[Answer]:
    """Ask the addresses that the user has given for their status, and then all members that the answers name.

    Then ask the best informed one which of them it reaches now. Its own status can be several seconds behind.
    """
    timeout = min(_PATIENCE, remote.timeout or _PATIENCE)

    async def ask(address: str) -> Answer:
        try:
            status = await client.at(address).status(timeout=timeout)
        except ConsensusError as error:
            return Answer(address, error=error)
        return Answer(address, status.plain, now_ms=int(time.time() * 1000))

    answers: dict[str, Answer] = {}
    # One after the other, so that their order decides which cluster is meant, and not their speed.
    for address in remote.addresses:
        if not client.cluster_id:
            answers[address] = await ask(address)
    while True:
        named = {member["client_address"] for each in answers.values() for member in each.members} - {""}
        unknown = {*remote.addresses, *(named if remote.discover else ())} - answers.keys()
        if not unknown:
            break
        asked = [Deferred.fromCoroutine(ask(address)) for address in sorted(unknown)]
        answers |= {each.address: each for each in await gatherResults(asked, consumeErrors=True)}
    answers |= {address: Answer(address) for address in named - answers.keys()}
    best = best_informed(answers.values())
    if best is not None and best["members"]:
        asked_one = next(each for each in answers.values() if each.status is best)
        try:
            state = await client.at(asked_one.address).cluster(timeout=timeout)
        except ConsensusError:
            pass  # what is known from here has to do
        else:
            answers[asked_one.address] = attrs.evolve(asked_one, others=state["members"])
    return [answers[address] for address in sorted(answers)]


async def check_writes(client: ConsensusClient, remote: Remote, answers: Sequence[Answer]) -> list[Answer]:
    """Send an entry through the log from each member that is ready. Heartbeats alone prove too little."""

    async def check(answer: Answer) -> Answer:
        if answer.status is not None and answer.status["ready"] and not answer.status["full"]:
            try:
                await client.at(answer.address).check_writes(timeout=remote.timeout)
            except ConsensusError as error:
                return attrs.evolve(answer, write_error=error)
        return answer

    return await gatherResults([Deferred.fromCoroutine(check(each)) for each in answers], consumeErrors=True)


def heard_from_others(answers: Iterable[Answer]) -> dict[int, Mapping[str, Any]]:
    """Return what the members that answer another one say, by id: the status between members."""
    members = (member for each in answers for member in each.others)
    return {member["id"]: member["status"] for member in members if member["status"] and not member["silence"]}


def best_informed(answers: Iterable[Answer]) -> Mapping[str, Any] | None:
    """Return the status of the leader, or without one, of whoever has heard the latest; None if nobody answers.

    A member that is ready comes first: a majority has confirmed its leader within the last seconds.
    """
    heard = [each.status for each in answers if each.status is not None]
    return max(
        heard,
        key=lambda status: (status["ready"], status["role"] == "leader", status["term"], status["commit"]),
        default=None,
    )
