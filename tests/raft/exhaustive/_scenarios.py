"""What is explored: each scenario in a small form, which the tests finish, and in a wide one for the command line."""

from __future__ import annotations

import dataclasses
from collections.abc import Iterable
from typing import Any

from zlayer_consensus.raft import ChangeVoters, Entry, EntryKind, HardState, Member, Membership

from ._member import Disk
from ._model import Action, Budget, Scenario

__all__ = ["SCENARIOS", "WIDE"]


def _membership(voters: Iterable[int], learners: Iterable[int] = ()) -> Membership:
    members = Membership.initial(_member(node_id) for node_id in (*voters, *learners)).members
    return Membership(voters=frozenset(voters), members=members)


def _member(node_id: int) -> Member:
    return Member(node_id, bytes([node_id]) * 16, f"n{node_id}")


def _disks(membership: Membership, logs: dict[int, list[int]] | None = None, term: int = 0) -> dict[int, Disk]:
    """Return disks with the configuration and, by node, commands of these terms."""
    first = Entry.make(1, 0, EntryKind.CONFIG, membership.encode())
    disks = {}
    for node_id in membership.members:
        terms = (logs or {}).get(node_id, [])
        commands = [Entry.make(at, of, EntryKind.COMMAND, b"%d" % of) for at, of in enumerate(terms, 2)]
        disks[node_id] = Disk(HardState(term), (first, *commands))
    return disks


def _to(*voters: int) -> ChangeVoters:
    return ChangeVoters(frozenset(voters), force=True)


def _led_by_1(others: Iterable[int]) -> tuple[Action, ...]:
    """Node 1 leads in term 1; its first entry is everywhere, and everybody knows that it is committed."""
    return (("elect", 1, tuple(others)), ("settle",), ("beat", 1), ("settle",))


def _crossed(name: str, change: ChangeVoters, other: ChangeVoters, learners: tuple[int, ...], **more: Any) -> Scenario:
    """Node 1 begins a change in term 1, node 2 another in term 2, and node 1 comes back in term 3 (H-40)."""
    return Scenario(
        name,
        "Two leaders change the voters 1 to 4 without knowing of each other; the first comes back (H-40).",
        _disks(_membership((1, 2, 3, 4), learners)),
        max_term=3,
        budget=Budget(changes=2),
        campaigners={2: {2}, 3: {1}},
        changes={1: (change,), 2: (other,)},
        whole_elections=True,
        calls=True,
        late=False,
        lost_replies=False,
        prologue=_led_by_1((2, 3, 4, *learners)),
        wanted=(*_CHANGED, "joint configuration rolled back", "joint configuration left by a later leader"),
        **more,
    )


def _one_change(name: str, intent: str, **more: Any) -> Scenario:
    """Node 1 changes the voters 1 to 3 in term 1, and others take over in term 2."""
    return Scenario(
        name,
        intent,
        _disks(_membership((1, 2, 3), (4, 5))),
        max_term=2,
        whole_elections=True,
        calls=True,
        late=False,
        lost_replies=False,
        prologue=_led_by_1((2, 3, 4, 5)),
        **more,
    )


def _after_election(name: str, intent: str, voters: tuple[int, ...] = (1, 2, 3), **more: Any) -> Scenario:
    """Node 1 leads in term 1, and node 2 may take over in term 2. Heartbeats are delivered."""
    usual = {"max_term": 2, "campaigners": {2: {2}}, "calls": True, "lost_replies": False, **more}
    prologue = _led_by_1(voters[1:])
    return Scenario(
        name, intent, _disks(_membership(voters)), whole_elections=True, heartbeats=True, prologue=prologue, **usual
    )


_SERVED = ("read served at a leader", "read served at a follower")
_CHANGED = ("leader elected", "joint configuration committed", "final configuration committed")
_INHERITED = (
    *_CHANGED,
    "leader elected in a joint configuration",
    "joint configuration rolled back",
    "joint configuration left by a later leader",
)
_SMALL = (
    Scenario(
        "votes",
        "Two candidates of one term, message by message and write by write, with a crash (H-02, J-05).",
        _disks(_membership((1, 2, 3))),
        max_term=1,
        budget=Budget(crashes=1),
        campaigners={1: {1, 2}},
        sync=False,
        resign=False,
        wanted=("two candidates", "leader elected", "crash", "entry committed"),
    ),
    Scenario(
        "repeats",
        "Two candidates of one term, and a request that arrives twice (H-02, J-05).",
        _disks(_membership((1, 2, 3))),
        max_term=1,
        budget=Budget(repeats=1),
        campaigners={1: {1, 2}},
        sync=False,
        resign=False,
        wanted=("two candidates", "leader elected", "entry committed"),
    ),
    Scenario(
        "prevote",
        "Two campaigns with pre-vote, whose requests may reach a node that has just heard the leader (H-09, J-05).",
        _disks(_membership((1, 2, 3))),
        max_term=1,
        budget=Budget(campaigns=2),
        settings={"enable_prevote": True},
        sticky=True,
        campaigners={1: {1, 2}},
        wanted=("two candidates", "leader elected", "entry committed"),
    ),
    Scenario(
        "election",
        "Leaders of two terms, message by message (J-05).",
        _disks(_membership((1, 2, 3))),
        max_term=2,
        campaigners={1: {1}, 2: {2}},
        wanted=("leader elected", "leader stepped down", "entry committed", "entry overwritten"),
    ),
    Scenario(
        "retries",
        "An append that times out and is sent again, with heartbeats, and then another leader (J-05).",
        _disks(_membership((1, 2, 3))),
        max_term=2,
        budget=Budget(proposals=1, losses=1, beats=1),
        campaigners={2: {2}},
        whole_elections=True,
        calls=True,
        lost_replies=False,
        heartbeats=True,
        links={1: {2}, 2: {1}},
        prologue=_led_by_1((2, 3)),
        wanted=("leader elected", "command committed", "entry overwritten", "leader stepped down"),
    ),
    Scenario(
        "durability",
        "Leaders of two terms, write by write, with a crash (J-05).",
        _disks(_membership((1, 2, 3))),
        max_term=2,
        budget=Budget(crashes=1),
        campaigners={1: {1}, 2: {3}},
        sync=False,
        resign=False,
        links={1: {2}, 3: {2}},
        wanted=("leader elected", "leader stepped down", "entry committed", "entry overwritten", "crash"),
    ),
    Scenario(
        "figure8",
        "Entries of old terms, each on one node, and two terms in which they may be overwritten (H-20).",
        _disks(_membership((1, 2, 3)), {1: [1], 2: [2]}, term=2),
        max_term=4,
        settings={"max_payload_entries": 1, "_max_inflight_appends": 8},
        campaigners={3: {1}, 4: {2}},
        calls=True,
        lost_replies=False,
        wanted=("leader elected", "entry overwritten", "command committed"),
    ),
    _after_election(
        "reads",
        "A read at any node, while a command is committed and another leader is elected (H-70, H-71, H-75).",
        budget=Budget(proposals=1, reads=1),
        wanted=(*_SERVED, "leader elected", "command committed"),
    ),
    _after_election(
        "reads-in-flight",
        "Two reads, message by message, with a commit between them (H-72, J-51).",
        max_term=1,
        budget=Budget(proposals=1, reads=2),
        links={1: {2}},
        calls=False,
        wanted=(*_SERVED, "command committed"),
    ),
    _after_election(
        "reads-of-five",
        "A read at a follower of a deposed leader. Among five voters, these two are no quorum (H-71, H-75).",
        (1, 2, 3, 4, 5),
        budget=Budget(reads=1),
        readers=(5,),
        links={1: {3, 5}, 2: {3, 4}},
        wanted=("read served at a follower", "leader elected", "entry committed"),
    ),
    _after_election(
        "reports",
        "The reply to a forwarded proposal carries a commit index, while an entry may be overwritten (H-24).",
        budget=Budget(proposals=1, beats=1, reports=1),
        links={1: {3}, 2: {1, 3}},
        wanted=("commit index taken from a report", "entry overwritten"),
    ),
    _crossed("remove-remove", _to(1, 2, 3), _to(2, 3, 4), (), links={1: {2, 3}, 2: {1, 3, 4}}),
    _crossed("add-remove", _to(1, 2, 3, 4, 5), _to(2, 3, 4), (5,), links={1: {2, 5}, 2: {1, 3, 4}}),
    _crossed("add-add", _to(1, 2, 3, 4, 5), _to(1, 2, 3, 4, 6), (5, 6), links={1: {2, 5}, 2: {1, 3, 6}}),
    _one_change(
        "grow",
        "Three voters become five, and another leader is elected at any point of the change (J-70).",
        budget=Budget(changes=1),
        changes={1: (_to(1, 2, 3, 4, 5),)},
        campaigners={2: {1, 2}},
        links={1: {2, 4, 5}, 2: {1, 3}},
        wanted=_INHERITED,
    ),
    _one_change(
        "queue",
        "A leader is asked for the next change before the previous one is committed (J-60).",
        budget=Budget(changes=2),
        changes={1: (_to(1, 2, 3, 4), _to(1, 2, 3, 4, 5))},
        campaigners={2: {2}},
        links={1: {2, 4, 5}, 2: {1, 3}},
        wanted=_INHERITED,
    ),
    _one_change(
        "replace",
        "Most voters are replaced. A leader elected meanwhile finishes the change or rolls it back (H-43, J-67).",
        budget=Budget(changes=1),
        changes={1: (_to(1, 4, 5),)},
        campaigners={2: {2, 4}},
        links={1: {2, 4, 5}, 2: {1, 3, 4}, 4: {1, 5}},
        wanted=_INHERITED,
    ),
)
SCENARIOS = {scenario.name: scenario for scenario in _SMALL}

_WIDER: dict[str, dict[str, Any]] = {
    "votes": {"budget": Budget(crashes=2)},
    "repeats": {"budget": Budget(repeats=3)},
    "prevote": {"budget": Budget(campaigns=3)},
    "election": {"campaigners": {1: {1}}},
    "retries": {"links": {}, "lost_replies": True},
    "durability": {"links": {}, "budget": Budget(crashes=1, proposals=1)},
    "figure8": {"campaigners": {}, "lost_replies": True},
    "reads": {"budget": Budget(proposals=1, reads=2), "lost_replies": True},
    "reads-in-flight": {"links": {}},
    "reads-of-five": {"readers": (), "links": {}},
    "reports": {"budget": Budget(proposals=1, beats=1, reports=1, reads=1), "links": {}},
    "remove-remove": {"links": {}, "lost_replies": True},
    "add-remove": {"links": {}},
    "add-add": {"links": {}},
    "grow": {"links": {}, "campaigners": {}},
    "queue": {"links": {}},
    "replace": {"links": {}, "lost_replies": True},
}
WIDE = {name: dataclasses.replace(SCENARIOS[name], **changed) for name, changed in _WIDER.items()}
