"""A leader that knows that its state differs from that of a majority of the voters hands over.

The leader computes the result of every command, also for the callers of other members. So while it leads, it does not
help that a load balancer avoids it.

Elections are left alone: the member still votes and can be elected, because its log may be the only complete one.
"""

from __future__ import annotations

from collections import Counter
from typing import Final

from twisted.internet.defer import Deferred

from ...errors import ConsensusError
from ...network import DigestAt, DigestReply, DigestRequest
from ...raft import RaftCore, Role
from .._base._context import NodeContext, Part
from .._driver import Driver
from .._members._peers import Peers
from ._applied import AppliedState
from ._digests import Digests

_POLL_SECONDS: Final = 0.25
_FIRST_PAUSE: Final = 3
"""The pause after a failed transfer, in maximum election timeouts. A transfer blocks proposals for up to one."""
_LONGEST_PAUSE: Final = 48
"""The pause doubles with each further failure, up to this number of maximum election timeouts."""
_HANDING_OVER: Final = "handing over to a member with the majority's state"


class DifferingLeader(Part):
    """Transfers the leadership to a voter that has the majority's state, for as long as this leader does not."""

    def __init__(
        self, node: NodeContext, core: RaftCore, driver: Driver, peers: Peers, state: AppliedState, digests: Digests
    ) -> None:
        super().__init__(node)
        self._core = core
        self._driver = driver
        self._peers = peers
        self._state = state
        self._digests = digests
        self._is_running = False
        # These outlast a term, because a failed transfer can end with an election that this member wins again.
        self._failures = Counter[int]()
        """How many transfers to each voter have failed since the last one that succeeded."""
        self._next_attempt_at = 0.0

    def update(self) -> None:
        """Start to look for a transfer target, if this member leads and differs. It may be called during a step."""
        if self._should_hand_over() and not self._is_running:
            self._is_running = True
            _ = self._lifecycle.background(self._run, _HANDING_OVER)

    def _should_hand_over(self) -> bool:
        differs = self._digests.majority_digest is not None
        return differs and self._core.role is Role.LEADER and not self._lifecycle.leaving

    async def _run(self) -> None:
        await self._lifecycle.sleep(0)  # the present step has to end first
        while self._should_hand_over():
            if self._clock.seconds() >= self._next_attempt_at:
                await self._attempt()
            self._lifecycle.background_tasks.succeeded(_HANDING_OVER)
            await self._lifecycle.sleep(_POLL_SECONDS)
        self._is_running = False

    async def _attempt(self) -> None:
        """Transfer the leadership, if there is a suitable voter."""
        expected = self._digests.majority_digest
        assert expected is not None

        for target in sorted(self._core.equal_successors(), key=lambda node_id: self._failures[node_id]):
            is_suitable = await self._has_state(target, expected)
            if not self._should_hand_over():
                return
            if is_suitable and target in self._core.equal_successors():
                await self._transfer(target, expected.index)
                return

    async def _has_state(self, node_id: int, expected: DigestAt) -> bool:
        """Ask a voter whether it has this digest, and has applied nearly all that this member has.

        The last comparison does not tell, because the voter may have restarted with another release since. A new one
        would wait for every silent member, and the former leader is usually silent.
        """
        enough = self._state.index - self._config.replication_lag_threshold
        try:
            reply = await self._peers.call(node_id, DigestRequest(), self._config.control_timeout)
        except ConsensusError:
            reply = None
        await self._lifecycle.sleep(0)  # the call may have ended during a step

        if not isinstance(reply, DigestReply) or reply.kind != self._node.declaration.digest_kind:
            return False
        return expected in reply.digests and reply.applied >= enough

    async def _transfer(self, target: int, index: int) -> None:
        node_id = self._me.node_id
        timeout = self._config.election_timeout_max
        text = "node {node} differs from a majority of the voters after entry {index}, and hands over to node {target}"
        self._log.warn(text, node=node_id, index=index, target=target)

        token: Deferred[int] = Deferred()
        self._driver.transfer(token, target)
        try:
            await token
        except ConsensusError as error:
            self._lifecycle.check_running()
            pause = timeout * min(_FIRST_PAUSE * 2 ** self._failures.total(), _LONGEST_PAUSE)
            self._failures[target] += 1
            text = "node {node} could not hand over, and tries again in {pause:g} s if it still leads: {error}"
            self._log.warn(text, node=node_id, pause=pause, error=error)
        else:
            pause = timeout  # if the target hands back, commands must get through between the transfers
            self._failures.clear()
        self._next_attempt_at = self._clock.seconds() + pause
