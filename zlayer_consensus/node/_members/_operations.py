"""The administrative operations, as a node passes them to ``Admin`` and forwards them to the leader.

Their names and fields are sent between nodes, and so stay as they are. The leader looks up the name of a member,
because a follower may lag.
"""

from __future__ import annotations

from typing import ClassVar, Final

import msgspec

from ..._encoding import cbor
from ..._encoding.validation import validate
from ...errors import InvalidMessage


class Operation(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """An operation that the leader executes."""

    name: ClassVar[str]
    """The operation's name in an ``OperateRequest``."""

    def encode(self) -> bytes:
        """Return the arguments for an ``OperateRequest``."""
        return cbor.dumps(msgspec.to_builtins(self))


class AddLearner(Operation, frozen=True):
    """Add a member without a vote."""

    name = "add_learner"
    node_id: int | str
    address: str
    client_address: str
    blocking: bool
    auto_promote: bool


class AddVoter(Operation, frozen=True):
    """Add a voter, or promote a learner."""

    name = "add_voter"
    node_id: int | str
    address: str | None
    client_address: str


class RemoveVoter(Operation, frozen=True):
    """Remove a member, or demote a voter."""

    name = "remove_voter"
    node_id: int | str
    retain: bool
    force: bool


class RemoveLearner(Operation, frozen=True):
    """Remove a member only if it has no vote. The simulator needs that, to keep its quorum."""

    name = "remove_learner"
    node_id: int


class ReplaceMember(Operation, frozen=True):
    """Give a new id to a member that has lost its data."""

    name = "replace_member"
    node_id: int | str
    peer_address: str


class ChangeMembership(Operation, frozen=True):
    """Make these members the voters."""

    name = "change_membership"
    voters: list[int]
    retain: bool
    force: bool


class ChangeAddress(Operation, frozen=True):
    """Change the addresses of a member."""

    name = "change_address"
    node_id: int | str
    peer_address: str
    client_address: str
    force: bool


class CorrectAddress(Operation, frozen=True):
    """Correct the address of a member that a node has found elsewhere. Only nodes ask for this."""

    name = "correct_address"
    node_id: int
    peer_address: str


class TransferLeadership(Operation, frozen=True):
    """Transfer leadership."""

    name = "transfer_leadership"
    target: int | str | None


_BY_NAME: Final = {kind.name: kind for kind in Operation.__subclasses__()}


def decode_operation(name: str, arguments: bytes) -> Operation:
    """Return the operation in an ``OperateRequest``.

    :raises InvalidMessage: if there is no such operation, or its arguments are wrong.
    """
    if name not in _BY_NAME:
        raise InvalidMessage(f"there is no operation {name!r}")
    try:
        return validate(cbor.loads(arguments, max_items=cbor.FEW_ITEMS), _BY_NAME[name], name)
    except ValueError as error:
        raise InvalidMessage(str(error)) from error
