"""Cluster configurations, and the changes from one to the next (§6, dissertation §4).

This module has no state. The leader decides whether a change may be made now (``_reconfiguration``).
"""

from __future__ import annotations

import dataclasses
import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from itertools import count
from typing import Annotated, Any

from msgspec import Meta, Struct, structs

from .._encoding import cbor
from .._encoding.validation import validate
from .._util.addresses import MEMBER_NAME, name_rule
from ..errors import MembershipRefused
from ._types import FIRST_LEVELS, FeatureLevels, NodeId

_DEFAULT_NAME = re.compile(r"node-[0-9]+", re.ASCII)


def default_name(node_id: int) -> str:
    """Return the name of a member that was given none."""
    return f"node-{node_id}"


def is_default_name(name: str) -> bool:
    """Return whether a name has the form of a default name, perhaps with another member's id."""
    return _DEFAULT_NAME.fullmatch(name) is not None


@dataclass(frozen=True, slots=True)
class Member:
    """One member. Id and incarnation identify it; the addresses are hints, since it may have moved.

    :param incarnation: 16 random bytes, created once with the data directory.
    :param peer_address, client_address: the addresses for other nodes and for clients.
    :param name: the member's unique name, also in its certificate. By default ``node-ID``. If a successor has taken
        over the name, it is followed by ``~`` and the member's id.
    :param former_address: its previous peer address, or empty.
    :param planned: whether its peer address was set ahead of a move, and the member has not replied there yet. Such an
        address is kept although the member is still found elsewhere.
    """

    node_id: int
    incarnation: bytes
    peer_address: str
    client_address: str = ""
    name: str = ""
    former_address: str = ""
    planned: bool = False

    @property
    def last_address(self) -> str:
        """The member's last known peer address, ignoring a planned move."""
        return self.former_address if self.planned else self.peer_address

    def __post_init__(self) -> None:
        if not self.name:
            object.__setattr__(self, "name", default_name(self.node_id))


@dataclass(frozen=True, slots=True)
class AddLearner:
    """Add a member without a vote; with ``auto_promote`` the leader makes it a voter when it has caught up."""

    member: Member
    auto_promote: bool = False


@dataclass(frozen=True, slots=True)
class RemoveLearner:
    """Remove a member that has no vote. Its id is tombstoned."""

    node_id: int


@dataclass(frozen=True, slots=True)
class ReplaceMember:
    """Remove a member that has lost its data directory, and add it again as ``successor``, with the same name.

    If the member had a vote, the successor gets one when it has caught up. This is a single change, so a leader failure
    cannot leave the cluster with neither of them.
    """

    node_id: int
    successor: Member


@dataclass(frozen=True, slots=True)
class ChangeVoters:
    """Make ``voters`` the voters, through a joint configuration.

    Voters that are left out become learners with ``retain``, else they are removed and their ids tombstoned.
    ``force`` allows a change that leaves fewer live voters than a quorum.
    """

    voters: frozenset[int]
    retain: bool = False
    force: bool = False


@dataclass(frozen=True, slots=True)
class ChangeAddress:
    """Change the addresses of a member.

    :param planned: whether the move is still in the future. If not, and another member is listed at the new address,
        that member gets the old one. One change thus corrects two members that have swapped addresses.
    """

    node_id: int
    peer_address: str
    client_address: str
    planned: bool = False


MembershipChange = AddLearner | RemoveLearner | ReplaceMember | ChangeVoters | ChangeAddress


class _PlainMembership(Struct, forbid_unknown_fields=True):
    """A :class:`Membership` as it is encoded. Each member is a list of its fields, which ``_check_member`` checks."""

    voters: frozenset[NodeId]
    outgoing: frozenset[NodeId]
    members: list[Annotated[list[Any], Meta(min_length=7, max_length=7)]]
    auto_promote: frozenset[NodeId]
    retain: frozenset[NodeId]
    tombstones: frozenset[NodeId]
    levels: FeatureLevels
    schema: bytes


@dataclass(frozen=True, slots=True)
class Membership:
    """A configuration. Invariant: voters and outgoing are members, and no member is tombstoned.

    :param voters: the voters; in a joint configuration the incoming ones.
    :param outgoing: the old voters while the configuration is joint, else empty.
    :param members: every voter and learner by id.
    :param auto_promote: learners that are promoted automatically once they have caught up.
    :param retain: outgoing voters that stay as learners when the joint configuration is left.
    :param tombstones: the ids of former members, which can never be reused.
    :param levels: the feature levels at which the cluster works, once this configuration is committed.
    :param schema: describes the application's types at ``levels.application``. The core only compares it.
    """

    voters: frozenset[int] = frozenset()
    outgoing: frozenset[int] = frozenset()
    members: Mapping[int, Member] = field(default_factory=dict)
    auto_promote: frozenset[int] = frozenset()
    retain: frozenset[int] = frozenset()
    tombstones: frozenset[int] = frozenset()
    levels: FeatureLevels = FIRST_LEVELS
    schema: bytes = field(default=b"", repr=False)

    @classmethod
    def initial(
        cls, members: Iterable[Member], levels: FeatureLevels = FIRST_LEVELS, schema: bytes = b""
    ) -> Membership:
        """Return the configuration in which all of ``members`` vote."""
        by_id = {member.node_id: member for member in members}
        return cls(voters=frozenset(by_id), members=by_id, levels=levels, schema=schema)

    @property
    def joint(self) -> bool:
        """Whether two majorities are needed."""
        return bool(self.outgoing)

    @property
    def all_voters(self) -> frozenset[int]:
        """The incoming and the outgoing voters."""
        if self.outgoing:
            return self.voters | self.outgoing
        return self.voters

    @property
    def learners(self) -> frozenset[int]:
        """The members without a vote."""
        return frozenset(self.members) - self.all_voters

    def after(self, change: MembershipChange) -> Membership:
        """Return the configuration that follows from ``change``; joint if voters change.

        :raises MembershipRefused: if the change is not valid in this configuration.
        """
        if self.joint:
            raise MembershipRefused("in_progress", "the configuration is joint")
        if isinstance(change, AddLearner):
            return self._with_learner(change)
        if isinstance(change, RemoveLearner):
            return self._without_learner(change.node_id)
        if isinstance(change, ChangeAddress):
            return self._with_address(change)
        if isinstance(change, ReplaceMember):
            return self._with_successor(change)
        return self._towards(change)

    def _with_learner(self, change: AddLearner) -> Membership:
        member = change.member
        _check_member(member)
        if "~" in member.name:
            raise MembershipRefused("invalid", f"node {member.node_id}: the name {name_rule(member.name)}")
        self.check_new_id(member.node_id)
        self._check_addresses_free(member.node_id, member.peer_address, member.client_address)
        promoted = {member.node_id} if change.auto_promote else set()
        return dataclasses.replace(
            self,
            members={**self._without_name(member.name), member.node_id: member},
            auto_promote=self.auto_promote | promoted,
        )

    def check_new_id(self, node_id: int) -> None:
        """Check that no member has, or ever had, this id.

        :raises MembershipRefused: if one has (``duplicate``) or had it (``tombstoned``).

        :meta private:
        """
        if node_id in self.tombstones:
            free = next(each for each in count(1) if each not in self.tombstones and each not in self.members)
            detail = f"id {node_id} was used by a former member and can never be used again; {free} is free"
            raise MembershipRefused("tombstoned", detail)
        if node_id in self.members:
            at = self.members[node_id].peer_address
            raise MembershipRefused("duplicate", f"node {node_id} is a member already, at {at}")

    def _without_name(self, name: str) -> dict[int, Member]:
        """Return the members, after renaming the one that has this name, if any, since a successor takes it over."""
        members = {}
        for member in self.members.values():
            if member.name == name:
                members[member.node_id] = dataclasses.replace(member, name=f"{name}~{member.node_id}")
            else:
                members[member.node_id] = member
        return members

    def _without_learner(self, node_id: int) -> Membership:
        self._check_known({node_id})
        if node_id in self.voters:
            raise MembershipRefused("invalid", f"node {node_id} is a voter; change the voters first")
        return dataclasses.replace(
            self,
            members={other_id: member for other_id, member in self.members.items() if other_id != node_id},
            auto_promote=self.auto_promote - {node_id},
            tombstones=self.tombstones | {node_id},
        )

    def _with_successor(self, change: ReplaceMember) -> Membership:
        self._check_known({change.node_id})
        old = self.members[change.node_id]
        others = dict(self.members)
        del others[old.node_id]  # its name and its addresses are the successor's from now on
        without_old = dataclasses.replace(self, members=others, auto_promote=self.auto_promote - {old.node_id})

        needs_vote = old.node_id in self.voters | self.auto_promote
        after = without_old._with_learner(AddLearner(change.successor, needs_vote))
        if old.node_id not in self.voters:
            return dataclasses.replace(after, tombstones=self.tombstones | {old.node_id})

        # A voter leaves through a joint configuration, in which it is still a member, under another name.
        if self.voters == {old.node_id}:
            raise MembershipRefused("empty", f"node {old.node_id} is the only voter")
        former = dataclasses.replace(old, name=f"{old.name}~{old.node_id}")
        return dataclasses.replace(
            after,
            members={**after.members, old.node_id: former},
            voters=self.voters - {old.node_id},
            outgoing=self.voters,
        )

    def _with_address(self, change: ChangeAddress) -> Membership:
        self._check_known({change.node_id})
        old = self.members[change.node_id]
        if change.planned:
            self._check_addresses_free(change.node_id, change.peer_address, change.client_address)
        new = dataclasses.replace(
            _moved(old, change.peer_address),
            client_address=change.client_address,
            planned=change.planned and (old.planned or change.peer_address != old.peer_address),
        )
        _check_member(new)

        # A member that is listed at the new address gets the old one.
        others = {
            other.node_id: _moved(other, old.peer_address)
            for other in self.members.values()
            if other.node_id != old.node_id and other.peer_address == new.peer_address
        }
        return dataclasses.replace(self, members={**self.members, **others, change.node_id: new})

    def _towards(self, change: ChangeVoters) -> Membership:
        if not change.voters:
            raise MembershipRefused("empty", "a cluster needs at least one voter")
        self._check_known(change.voters)
        if change.voters == self.voters:
            raise MembershipRefused("invalid", "these are the voters already")

        if change.retain:
            retain = self.voters - change.voters
        else:
            retain = frozenset()
        return dataclasses.replace(
            self,
            voters=change.voters,
            outgoing=self.voters,
            auto_promote=self.auto_promote - change.voters,
            retain=retain,
        )

    def left_joint(self) -> Membership:
        """Return the configuration that ends this joint one.

        :meta private:
        """
        gone = self.outgoing - self.voters - self.retain
        return dataclasses.replace(
            self,
            outgoing=frozenset(),
            retain=frozenset(),
            members={node_id: member for node_id, member in self.members.items() if node_id not in gone},
            tombstones=self.tombstones | gone,
        )

    def _check_known(self, ids: Iterable[int]) -> None:
        unknown = sorted(set(ids) - set(self.members))
        if unknown:
            raise MembershipRefused("unknown_member", f"not a member: node {', '.join(map(str, unknown))}")

    def _check_addresses_free(self, node_id: int, peer: str, client: str) -> None:
        for other in self.members.values():
            for address, taken in ((peer, other.peer_address), (client, other.client_address)):
                if address and address == taken and other.node_id != node_id:
                    raise MembershipRefused("duplicate", f"node {other.node_id} has the address {address} already")

    def encode(self) -> bytes:
        """Return the payload of a CONFIG entry."""
        return cbor.dumps(self.to_plain())

    def to_plain(self) -> dict[str, Any]:
        """Return the configuration as plain values, in one canonical order.

        :meta private:
        """
        return {
            "voters": sorted(self.voters),
            "outgoing": sorted(self.outgoing),
            "members": [
                [
                    member.node_id,
                    member.incarnation,
                    member.peer_address,
                    member.client_address,
                    member.name,
                    member.former_address,
                    member.planned,
                ]
                for _, member in sorted(self.members.items())
            ],
            "auto_promote": sorted(self.auto_promote),
            "retain": sorted(self.retain),
            "tombstones": sorted(self.tombstones),
            "levels": list(self.levels),
            "schema": self.schema,
        }

    @classmethod
    def decode(cls, payload: bytes) -> Membership:
        """Return the configuration in the ``payload`` of a CONFIG entry.

        :raises ValueError: if the payload is not a valid configuration.
        """
        return cls.from_plain(cbor.loads(payload, max_items=cbor.MANY_ITEMS))

    @classmethod
    def from_plain(cls, plain: Any) -> Membership:
        """Read the output of :meth:`to_plain`. Unknown keys are rejected.

        :raises ValueError: if a key or type is wrong, or an invariant is violated.

        :meta private:
        """
        found = validate(plain, _PlainMembership, "configuration")
        members: dict[int, Member] = {}
        taken: set[str] = set()
        for row in found.members:
            member = Member(*row)
            try:
                _check_member(member)
            except MembershipRefused as error:
                raise ValueError(error.detail) from None
            if member.node_id in members:
                raise ValueError(f"node {member.node_id} is in the configuration twice")
            if member.name in taken:
                raise ValueError(f"two members are called {member.name}")
            taken.add(member.name)
            members[member.node_id] = member

        listed = found.voters | found.outgoing | found.auto_promote | found.retain
        if not listed.issubset(members):
            raise ValueError("a voter or learner is not among the members")
        if found.tombstones & set(members):
            raise ValueError("a member is tombstoned")

        fields = structs.asdict(found)
        fields["members"] = members
        return cls(**fields)


def _moved(member: Member, address: str) -> Member:
    """Return a member with a new peer address, and its old one as ``former_address``."""
    if member.planned:
        # The member was never at its planned address, so that one is not remembered.
        last_address = member.former_address
        address_before = ""
    else:
        last_address = member.peer_address
        address_before = member.former_address

    former = address_before if last_address == address else last_address
    return dataclasses.replace(member, peer_address=address, former_address=former, planned=False)


def _check_member(member: Member) -> None:
    if type(member.node_id) is not int or not 0 < member.node_id < 1 << 63:
        raise MembershipRefused("invalid", f"{member.node_id!r} is not a node id (a positive integer)")
    incarnation: object = member.incarnation
    if not isinstance(incarnation, bytes) or len(incarnation) != 16:
        raise MembershipRefused("invalid", f"node {member.node_id}: an incarnation has 16 bytes")
    name: object = member.name
    if not isinstance(name, str) or not MEMBER_NAME.fullmatch(name):
        raise MembershipRefused("invalid", f"node {member.node_id}: the name {name_rule(name)}")

    for key in ("peer_address", "client_address", "former_address"):
        address = getattr(member, key)
        is_short_text = isinstance(address, str) and len(address) <= 255
        if not is_short_text or (key == "peer_address" and not address):
            raise MembershipRefused("invalid", f"node {member.node_id}: {key} must be text of at most 255 characters")

    if type(member.planned) is not bool:
        raise MembershipRefused("invalid", f"node {member.node_id}: planned must be true or false")
