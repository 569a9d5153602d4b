"""Sends the core's messages, and gives their replies back to it."""

from __future__ import annotations

from collections import defaultdict
from typing import cast

from twisted.internet.defer import Deferred
from twisted.python.failure import Failure

from ...errors import (
    PeerUnreachable,
    SenderUnconfirmed,
)
from ...network import (
    RpcReply,
)
from ...raft import (
    AppendRequest,
    HeartbeatRequest,
    RaftCore,
    ReadIndexRequest,
    Reply,
    Send,
    VoteRequest,
)
from ...status import CallStatus
from .._base._context import NodeContext, Part
from .._driver import Driver
from ._directory import Directory
from ._greetings import Greetings
from ._links import Links
from ._peers import Peers


class CoreMessages(Part):
    """Chooses the timeout of each message of the core, and counts how the messages end."""

    def __init__(
        self,
        node: NodeContext,
        core: RaftCore,
        driver: Driver,
        directory: Directory,
        links: Links,
        peers: Peers,
        greetings: Greetings,
    ) -> None:
        super().__init__(node)
        self._core = core
        self._driver = driver
        self._directory = directory
        self._links = links
        self._peers = peers
        self._greetings = greetings
        self._read_index_timeouts: defaultdict[int, float] = defaultdict(float)
        """By node id: four times the longest time that the peer has recently taken to return a read index."""
        self.calls: defaultdict[int, CallStatus] = defaultdict(CallStatus)
        """The statistics of the calls to each member, by node id."""

    def members_changed(self) -> None:
        """Forget the calls to former members."""
        for node_id in self.calls.keys() - self._core.membership.members:
            del self.calls[node_id]

    def send(self, send: Send) -> None:
        """Send a message of the core. The reply, or its absence, becomes an input of the core."""
        peer = send.peer
        message = send.message
        if isinstance(message, AppendRequest):
            after = message.prev.index

            def progressed(size: int) -> None:
                self._driver.progressed(peer, (after, size))

            call = self._peers.call(peer, message, self._config.bulk_timeout, progressed)
        elif isinstance(message, ReadIndexRequest):
            call = self._ask_read_index(peer, message)
        else:
            if isinstance(message, VoteRequest):
                self._greetings.asking_for_vote(peer)
            call = self._peers.call(peer, message, self._config.control_timeout)

        # Only the round trips of heartbeats are measured.
        sent_at = self._clock.seconds() if type(message) is HeartbeatRequest else None
        _ = call.addCallbacks(self._replied, self._unanswered, callbackArgs=(send, sent_at), errbackArgs=(send,))

    def _ask_read_index(self, peer: int, request: ReadIndexRequest) -> Deferred[RpcReply]:
        """Send the request with a timeout that adapts to how long the leader's recent replies took.

        A follower needs a short timeout to notice dropped connections, but a slow leader would never reply within it.
        """
        config = self._config
        timeouts = self._read_index_timeouts
        sent_at = self._clock.seconds()

        def ended(result: RpcReply | Failure) -> RpcReply | Failure:
            # The timeout grows at once, but shrinks slowly, and only with the periodic (lazy) requests. Each request
            # that times out costs a new connection, and that is what takes a slow leader the longest.
            least = timeouts[peer]
            if request.lazy:
                least *= 0.9
            took = self._clock.seconds() - sent_at
            timeouts[peer] = min(max(4 * took, least), config.bulk_timeout)
            return result

        timeout = max(config.control_timeout, timeouts[peer])
        return self._peers.call(peer, request, timeout).addBoth(ended)

    def _replied(self, reply: RpcReply, send: Send, sent_at: float | None) -> None:
        checked = cast(Reply, reply)
        if sent_at is not None:
            seconds = self._clock.seconds() - sent_at
            self.calls[send.peer].round_trips.add(seconds)
            self._links.note_round_trip(send.peer, seconds)

        if not self._core.accepts_term(send.peer, checked.term):
            what = f"responds in the impossible term {checked.term}"
            remedy = "remove it, and add a node with an empty data directory instead"
            self._links.log_refusal_once(send.peer, f"{what}: {remedy}")
            self._driver.unanswered(send.peer, send.message)
        else:
            self._links.responded(send.peer)
            self._driver.replied(send.peer, send.message, checked)

    def _unanswered(self, failure: Failure, send: Send) -> None:
        self.calls[send.peer].unanswered += 1
        error = failure.value
        if isinstance(error, SenderUnconfirmed):
            self._links.log_silence(send, "has refused this node's messages for", error.detail)
        elif isinstance(error, PeerUnreachable) and self._directory.member(send.peer) is not None:
            # Unknown members are not logged, because it is normal that a new node lacks its leader's address.
            self._links.log_silence(send, f"at {error.address} has not responded for", error.reason)
        self._driver.unanswered(send.peer, send.message)
