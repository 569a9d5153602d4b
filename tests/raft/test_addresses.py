"""What a configuration remembers when the address of a member changes."""

from __future__ import annotations

from unittest import TestCase

from zlayer_consensus.errors import MembershipRefused
from zlayer_consensus.raft import ChangeAddress, Member, Membership

INITIAL = Membership.initial([Member(1, bytes(16), "a:1", "a:2"), Member(2, bytes(16), "other:1")])


def move(address: str) -> ChangeAddress:
    return ChangeAddress(1, address, "a:2")


def plan(address: str) -> ChangeAddress:
    return ChangeAddress(1, address, "a:2", planned=True)


def after(*changes: ChangeAddress) -> tuple[str, str, bool]:
    """Return the address of node 1, its former address, and whether the move is only planned."""
    membership = INITIAL
    for change in changes:
        membership = membership.after(change)
    member = membership.members[1]
    return member.peer_address, member.former_address, member.planned


class AddressTests(TestCase):
    def test_move_remembers_the_former_address(self) -> None:
        self.assertEqual(after(move("b:1")), ("b:1", "a:1", False))

    def test_change_to_the_same_address_keeps_the_former_one(self) -> None:
        self.assertEqual(after(move("b:1"), move("b:1")), ("b:1", "a:1", False))

    def test_planned_move_stays_planned_until_the_member_has_moved(self) -> None:
        self.assertEqual(after(plan("b:1")), ("b:1", "a:1", True))
        self.assertEqual(after(plan("b:1"), plan("b:1")), ("b:1", "a:1", True))
        self.assertEqual(after(plan("b:1"), move("b:1")), ("b:1", "a:1", False))

    def test_planned_address_is_not_remembered_because_the_member_was_never_there(self) -> None:
        self.assertEqual(after(plan("b:1"), plan("c:1")), ("c:1", "a:1", True))

    def test_plan_for_the_present_address_is_no_move(self) -> None:
        self.assertEqual(after(plan("a:1")), ("a:1", "", False))

    def test_plan_for_the_address_of_another_member_is_refused(self) -> None:
        self.assertRaises(MembershipRefused, after, plan("other:1"))

    def test_member_whose_address_is_taken_over_has_moved(self) -> None:
        other = INITIAL.after(move("other:1")).members[2]
        self.assertEqual((other.peer_address, other.former_address, other.planned), ("a:1", "other:1", False))
