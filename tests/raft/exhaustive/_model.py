"""The data types of the exploration: scenarios, states, and summaries of members."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any, NamedTuple

from zlayer_consensus.raft import MembershipChange, Role

from ._member import Committed, Disk

__all__ = ["Action", "Budget", "Facts", "Outcome", "Scenario", "State", "Work"]

Action = tuple[Any, ...]
"""A name, and what it is done to: a node, or an envelope by number."""


class Budget(NamedTuple):
    """How often each of these may happen on the way to a state."""

    proposals: int = 0
    changes: int = 0
    crashes: int = 0
    repeats: int = 0
    losses: int = 0
    beats: int = 0
    reads: int = 0
    reports: int = 0
    """Replies to forwarded proposals, which carry a commit index."""
    campaigns: int = -1
    """If negative, only ``max_term`` limits campaigns, which it does not do with pre-vote."""

    def less(self, name: str) -> Budget:
        """Return what is left after one more of these."""
        return self._replace(**{name: getattr(self, name) - 1})


class State(NamedTuple):
    """Numbers of members (in the order of their ids), of envelopes (ascending) and of the committed log."""

    members: tuple[int, ...]
    net: tuple[int, ...]
    committed: int
    budget: Budget


@dataclass(frozen=True)
class Scenario:
    """What to explore, and within which bounds.

    :param disks: what each member starts with.
    :param max_term: nobody campaigns beyond it.
    :param settings: of the core; without pre-vote by default, since a pre-vote can only prevent campaigns.
    :param campaigners: who may campaign, by the term campaigned for; anybody for terms that are not there.
    :param changes: the membership changes that each leader may ask for, by node.
    :param sync: writes are durable at once; else each completion is an action, and a crash loses pending writes.
    :param whole_elections: a campaign happens at once, also at a leader, with any minimal set of voters that wins it.
    :param calls: a request and its reply are delivered at once.
    :param lost_replies: with ``calls``, a reply may also get lost.
    :param late: messages of a leader may also arrive after it stepped down.
    :param links: which members hear the leader that a node is, after the prologue; everybody, for nodes that are not
        there.
    :param readers: who may start a read; anybody, if it is empty.
    :param sticky: a vote request may also arrive where the leader was heard just now.
    :param heartbeats: heartbeats are delivered; else they all get lost, after the prologue.
    :param resign: a leader may find that it has lost its quorum.
    :param prologue: what happens first, always: actions by node, and ``("settle",)``.
    :param direct: quorums and disks are checked directly; otherwise a fault shows only in its consequences.
    :param wanted: what must have been seen for the exploration to mean something.
    """

    name: str
    intent: str
    disks: dict[int, Disk]
    max_term: int
    budget: Budget = field(default_factory=Budget)
    settings: dict[str, Any] = field(default_factory=dict)
    campaigners: dict[int, set[int]] = field(default_factory=dict)
    changes: dict[int, tuple[MembershipChange, ...]] = field(default_factory=dict)
    sync: bool = True
    whole_elections: bool = False
    calls: bool = False
    lost_replies: bool = True
    late: bool = True
    links: dict[int, set[int]] = field(default_factory=dict)
    readers: tuple[int, ...] = ()
    sticky: bool = False
    heartbeats: bool = False
    resign: bool = True
    prologue: tuple[Action, ...] = ()
    direct: bool = True
    wanted: tuple[str, ...] = ()


class Facts(NamedTuple):
    """The summary of a member that the search and the checks need."""

    node_id: int
    role: Role
    term: int
    campaign: int
    epoch: int
    log: int
    durable: int
    commit: int
    led: frozenset[int]
    majorities: tuple[tuple[int, ...], ...]
    may_campaign: bool
    sticky: bool
    early: bool
    pending: int
    tearable: bool


class Outcome(NamedTuple):
    """What an input did to a member."""

    member: int
    sent: tuple[int, ...]
    commits: tuple[Committed, ...]
    seen: tuple[str, ...]


@dataclass
class Work:
    """A mutable state, while an action is being applied."""

    members: list[int]
    net: list[int]
    committed: int
    budget: Budget
    seen: list[str] = field(default_factory=list)
