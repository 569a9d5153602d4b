"""Peers whose log was repaired.

The log may lack entries that the peer acknowledged, and its term may be older than the peer's last vote. Until the
leader knows that the log is complete again, the peer is excluded from quorums, and does not vote. The log is complete
once it durably has an entry of the current term that was appended after the peer reported the repair, and was committed
without the peer. Then it has everything that was ever committed. And no candidate for which the peer voted before the
damage can still win: each majority has a member that acknowledged this entry, and such a member has either left the
candidate's term or refuses its shorter log.
"""

from __future__ import annotations

from ._effects import PeerRepair
from ._progress import LeaderState, Progress
from ._replication import append_local
from ._state import State
from ._types import EntryKind, NewEntry


def note_repair(s: State, leader: LeaderState, peer: int, p: Progress, repair: bytes, last_index: int) -> None:
    """Handle the repair id in a reply. If it is a new one, forget what the peer has acknowledged."""
    if repair in (p.repair, p.repaired):
        return
    p.repair = repair
    p.alarmed = False
    p.match_index = 0
    p.match_round = leader.round
    p.start_over(min(last_index, s.log.last.index) + 1)
    p.repair_until = s.log.last.index + 1
    s.out.repairs += (PeerRepair(peer, repair, p.repair_until),)
    # Append the entry that ends the repair now, because the next proposal could be hours away.
    append_local(s, [NewEntry(b"", EntryKind.NOOP)], 0)


def note_repaired(s: State, peer: int, p: Progress, completed: bytes, repair: bytes) -> bool:
    """Trust a peer again if a heartbeat declared its log complete, and its reply no longer reports the repair.

    :param completed: the repair id in the heartbeat.
    :param repair: the repair id in the reply.
    :return: whether the peer counts again from now on.
    """
    if not p.repair or completed != p.repair or repair:
        return False
    s.out.repairs += (PeerRepair(peer, p.repair, 0),)
    p.repair, p.repaired, p.repair_until = b"", p.repair, 0
    return True
