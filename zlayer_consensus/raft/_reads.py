"""Linearizable reads by ReadIndex (dissertation §6.4): batched at the leader, also on behalf of followers.

A read is served at the commit index of a heartbeat round that began after the read arrived and that a quorum
acknowledged; rounds are never reused (H-72, J-51). A leader that has not committed an entry of its own term holds reads
back (H-70, J-50).

A follower's request counts as its acknowledgement: it was sent after its reads had begun, and until then the follower
had voted for no later leader. So among three voters, leader and follower are a quorum, and need no round.
"""

from __future__ import annotations

from ._effects import ReadReady, Token
from ._follower import follow_commit
from ._messages import ReadIndexReply, ReadIndexRequest
from ._progress import LeaderState, PendingRead, ReadRound
from ._quorum import agreed_index, has_quorum
from ._replication import replicate, send_round
from ._state import State

_OPEN_ROUNDS = 2
"""While this many heartbeat rounds are in progress for reads, further reads wait, and share the next one."""


def read(s: State, token: Token, lazy: bool) -> None:
    """Start a read. A follower asks its leader; its lazy reads are sent separately, so as not to delay others."""
    if s.leader is not None:
        add(s, s.leader, PendingRead(token), lazy)
    elif s.leader_id is not None and lazy:
        _send(s, s.leader_id, [token], lazy)
    elif s.leader_id is not None:
        s.reads.waiting.append(token)
        _ask(s)
    else:
        s.refuse([token])


def add(s: State, leader: LeaderState, pending: PendingRead, lazy: bool) -> None:
    """Queue a read at the leader; a lazy one waits for the next regular heartbeats."""
    leader.waiting_reads.append(pending)
    if not lazy:
        open_waiting(s, leader)


def open_waiting(s: State, leader: LeaderState) -> None:
    """Start a heartbeat round for waiting reads, unless enough rounds are in progress."""
    if leader.ready and leader.waiting_reads and len(leader.open_reads) < _OPEN_ROUNDS:
        send_round(s, leader, leader.round_burst.spared)
        assign(s, leader)


def assign(s: State, leader: LeaderState) -> None:
    """Assign the waiting reads to the heartbeat round that has just started."""
    if leader.ready and leader.waiting_reads:
        leader.open_reads.append(ReadRound(leader.round, s.commit_index, tuple(leader.waiting_reads)))
        leader.waiting_reads = []
    confirm(s, leader)


def confirm(s: State, leader: LeaderState) -> None:
    """Release the reads whose heartbeat round a quorum has acknowledged."""
    acknowledged = {peer: p.round_acked for peer, p in leader.peers.items() if not p.alarmed}
    acknowledged[s.node_id] = leader.round
    confirmed = agreed_index(s.membership, acknowledged)

    if confirmed > leader.confirmed:
        if confirmed == leader.round:
            unneeded = [peer for peer, reached in acknowledged.items() if reached < confirmed]
            leader.round_burst.extend(s.now, unneeded)
        leader.confirmed = confirmed
        leader.confirmed_at = s.now

    while leader.open_reads and leader.open_reads[0].number <= confirmed:
        done = leader.open_reads.popleft()
        s.out.reads += tuple([ReadReady(each.token, done.index) for each in done.reads if each.remote_context is None])
        for each in done.reads:
            if each.remote_context is not None:
                s.reply(each.token, ReadIndexReply(s.term, each.remote_context, done.index))
        open_waiting(s, leader)


def on_read_index(s: State, token: Token, sender: int, message: ReadIndexRequest) -> None:
    """Handle a follower's request for a read index (H-75)."""
    leader = s.leader
    if leader is not None and not message.lazy and sender in leader.peers:
        # A client of the follower waits for the entries up to the read index, so they are no longer held back.
        p = leader.peers[sender]
        p.served_client(s.now)
        if sender in leader.commit_burst.spared:
            replicate(s, sender, p)

    if leader is None or message.term > s.term:
        s.reply(token, ReadIndexReply(s.term, message.context, 0))
    elif leader.ready and _acknowledges(leader, sender, message) and has_quorum(s.membership, {s.node_id, sender}):
        s.reply(token, ReadIndexReply(s.term, message.context, s.commit_index))
    else:
        add(s, leader, PendingRead(token, message.context), message.lazy)


def _acknowledges(leader: LeaderState, sender: int, message: ReadIndexRequest) -> bool:
    """Return whether the request counts as an acknowledgement. A sender that lost entries may have lost a vote too."""
    p = leader.peers.get(sender)
    return p is not None and not p.alarmed and message.last_index >= p.match_index


def _ask(s: State) -> None:
    """Ask the leader for a read index for the waiting reads, unless the previous request still awaits its reply."""
    if s.reads.awaited in s.reads.asked:
        return
    if s.reads.waiting and s.leader_id is not None:
        tokens = s.reads.waiting
        s.reads.waiting = []
        s.reads.awaited = _send(s, s.leader_id, tokens, lazy=False)


def _send(s: State, leader_id: int, tokens: list[Token], lazy: bool) -> int:
    s.reads.context += 1
    s.reads.asked[s.reads.context] = tokens
    s.send(leader_id, ReadIndexRequest(s.term, s.reads.context, s.log.durable, lazy))
    return s.reads.context


def on_read_index_reply(s: State, request: ReadIndexRequest, reply: ReadIndexReply) -> None:
    """Handle the leader's reply: release the reads, and follow its commit index."""
    if request.context not in s.reads.asked or reply.context != request.context:
        return
    tokens = s.reads.asked.pop(request.context)
    if reply.index == 0 or reply.term != s.term:
        s.refuse(tokens)
    else:
        follow_commit(s, reply.index)
        s.out.reads += tuple([ReadReady(token, reply.index) for token in tokens])
    _ask(s)


def on_read_index_lost(s: State, request: ReadIndexRequest) -> None:
    """Handle a request without a reply: its reads fail, and may be retried."""
    tokens = s.reads.asked.pop(request.context, [])
    s.refuse(tokens)
    _ask(s)
