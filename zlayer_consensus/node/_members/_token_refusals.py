"""Shows in the status which members refuse this node, because they do not accept its proof of the members' token."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial

from twisted.internet.defer import Deferred

from ...errors import UNAUTHENTICATED, ConsensusError, PeerRefused
from ...network import IdentifyRequest, RpcReply, RpcRequest
from ...raft import RaftCore
from ...status import Status
from .._base._context import NodeContext, Part
from .._base._problems import TOKEN_REFUSED, DetectedProblem

_ASK_SECONDS = 1.0


class TokenRefusals(Part):
    """Reports a problem for each member that refuses this node, for as long as it does.

    It asks such a member again and again, because followers may have nothing else to say to each other.

    :param call: sends a request to the member with an id, with a timeout.
    """

    def __init__(
        self, node: NodeContext, core: RaftCore, call: Callable[[int, RpcRequest, float], Deferred[RpcReply]]
    ) -> None:
        super().__init__(node)
        self._core = core
        self._call = call
        self._reasons: dict[int, str] = {}
        """By node id: what the member has responded."""
        self._problems.add_check(self._check)

    def refused(self, node_id: int, reason: str) -> None:
        """Note that a member has refused a request as unauthenticated."""
        is_known = node_id in self._reasons
        self._reasons[node_id] = reason
        if not is_known:
            _ = self._lifecycle.background(partial(self._watch, node_id), "asking a member that refuses this node")

    async def _watch(self, node_id: int) -> None:
        await self._lifecycle.sleep(_ASK_SECONDS)
        while await self._still_refuses(node_id):
            await self._lifecycle.sleep(_ASK_SECONDS)
        del self._reasons[node_id]

    async def _still_refuses(self, node_id: int) -> bool:
        if node_id not in self._core.membership.members:
            return False
        try:
            await self._call(node_id, IdentifyRequest(b""), self._config.bulk_timeout)
        except ConsensusError as error:
            return isinstance(error, PeerRefused) and error.refusal == UNAUTHENTICATED
        return False

    def _check(self, status: Status) -> Iterator[DetectedProblem]:
        for node_id, reason in self._reasons.items():
            if status.member(node_id):
                text = f"is refused by node {node_id}, which does not accept its proof of the members' token: {reason}"
                yield DetectedProblem(TOKEN_REFUSED, text, str(node_id))
