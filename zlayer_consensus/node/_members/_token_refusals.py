"""Shows in the status with which members calls fail, because a request or its reply does not prove the token."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial

from twisted.internet.defer import Deferred

from ...errors import UNAUTHENTICATED, ConsensusError, PeerRefused
from ...network import IdentifyRequest, RpcReply, RpcRequest, UnprovenReply
from ...raft import RaftCore
from ...status import Status
from .._base._context import NodeContext, Part
from .._base._problems import TOKEN_REFUSED, DetectedProblem

_ASK_SECONDS = 1.0


class TokenRefusals(Part):
    """Reports a problem for each member that refuses this node's proof, or gives no valid one, for as long as it does.

    It asks such a member again and again, because followers may have nothing else to say to each other.

    :param call: sends a request to the member with an id, with a timeout.
    """

    def __init__(
        self, node: NodeContext, core: RaftCore, call: Callable[[int, RpcRequest, float], Deferred[RpcReply]]
    ) -> None:
        super().__init__(node)
        self._core = core
        self._call = call
        self._texts: dict[int, str] = {}
        """By node id: the text of the problem."""
        self._problems.add_check(self._check)

    def call_failed(self, node_id: int, error: BaseException | None) -> None:
        """Note the error of a call to a member, if a proof is its cause."""
        text = _text_of(node_id, error)
        if not text:
            return

        is_known = node_id in self._texts
        self._texts[node_id] = text
        if not is_known:
            _ = self._lifecycle.background(partial(self._watch, node_id), "asking a member that refuses this node")

    async def _watch(self, node_id: int) -> None:
        await self._lifecycle.sleep(_ASK_SECONDS)
        while await self._still_refuses(node_id):
            await self._lifecycle.sleep(_ASK_SECONDS)
        del self._texts[node_id]

    async def _still_refuses(self, node_id: int) -> bool:
        if node_id not in self._core.membership.members:
            return False
        try:
            await self._call(node_id, IdentifyRequest(b""), self._config.bulk_timeout)
        except ConsensusError as error:
            return bool(_text_of(node_id, error))
        return False

    def _check(self, status: Status) -> Iterator[DetectedProblem]:
        for node_id, text in self._texts.items():
            if status.member(node_id):
                yield DetectedProblem(TOKEN_REFUSED, text, str(node_id))


def _text_of(node_id: int, error: BaseException | None) -> str:
    """Return the text of the problem that the error of a call shows; empty if no proof is its cause."""
    if isinstance(error, PeerRefused) and error.refusal == UNAUTHENTICATED:
        return f"is refused by node {node_id}, which does not accept its proof of the members' token: {error.detail}"
    if isinstance(error, UnprovenReply):
        return f"ignores node {node_id}, because {error.reason}"
    return ""
