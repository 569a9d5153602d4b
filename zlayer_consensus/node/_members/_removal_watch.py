"""Lets a learner find out that it was removed while it could not be reached."""

from __future__ import annotations

from twisted.internet.defer import DeferredList

from ..._util.backoff import backoff
from ...network import (
    ProbeRequest,
)
from ...raft import (
    RaftCore,
)
from .._base._context import NodeContext, Part
from ._peers import Peers

_ASK_FROM = 1.0
_ASK_TO = 10.0
"""Bounds of the seconds between the requests of a member that has neither a vote nor a leader."""


class RemovalWatch(Part):
    """Asks the voters whether this node is still a member."""

    def __init__(self, node: NodeContext, core: RaftCore, peers: Peers) -> None:
        super().__init__(node)
        self._core = core
        self._peers = peers
        self._is_asking_voters = False

    def watch(self) -> None:
        """Keep calling the voters while this node has neither a vote nor a leader, in case it was removed.

        A node that has missed its removal learns of it when its requests are refused (H-47). A voter asks for votes,
        but a learner would have no reason to call anybody, and would wait for a leader forever.
        """
        if self._waits_for_leader() and not self._is_asking_voters:
            self._is_asking_voters = True
            _ = self._lifecycle.background(self._ask_voters, "asking whether it is still a member")

    def _waits_for_leader(self) -> bool:
        """Return whether this node is in a cluster, has no leader, and cannot start an election."""
        voters = self._core.membership.all_voters
        if not voters or self._me.node_id in voters:
            return False
        return self._core.leader_id is None

    async def _ask_voters(self) -> None:
        for delay in backoff(_ASK_FROM, _ASK_TO):
            await self._lifecycle.sleep(delay)
            if not self._waits_for_leader():
                break

            # The replies do not matter. If this node was removed, ``Peers`` stops it.
            voters = sorted(self._core.membership.all_voters)
            calls = [self._peers.call(voter, ProbeRequest(), self._config.bulk_timeout) for voter in voters]
            await DeferredList(calls, consumeErrors=True)
        self._is_asking_voters = False
