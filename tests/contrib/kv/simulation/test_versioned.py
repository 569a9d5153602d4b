"""The model with which the simulator checks the histories of the store."""

from __future__ import annotations

from collections.abc import Hashable
from typing import Any

from twisted.trial.unittest import SynchronousTestCase

from tests.kits.histories import INFINITY
from zlayer_consensus.contrib.kv import DeleteResult, KeyValue, PutResult, RangeResult
from zlayer_consensus.contrib.kv._simulation._versioned import VersionedRegister
from zlayer_consensus.testing.linearizability import Operation, Outcome, check


def versioned(*operations: tuple[float, float, str, Any, Any], key: Hashable = "x") -> list[Operation]:
    return [
        Operation(number, call, returned, function, key, argument, result)
        for number, (call, returned, function, argument, result) in enumerate(operations)
    ]


def key_value(value: bytes, create: int, mod: int, version: int) -> KeyValue:
    return KeyValue(b"x", value, create, mod, version)


class VersionedRegisterTests(SynchronousTestCase):
    """Tests for checking histories of keys that have revisions and versions, as in etcd."""

    def assert_verdict(self, expected: bool, operations: list[Operation]) -> None:
        self.assertEqual(check(operations, VersionedRegister()).linearizable, expected)

    def test_checker_rejects_two_reads_that_see_different_revisions_of_one_put(self) -> None:
        """A put with unknown outcome may have any revision, but all reads of it must agree on that revision."""
        lost = (0, INFINITY, "put", b"a", None)
        first = (1, 2, "get", None, key_value(b"a", 5, 5, 1))
        self.assert_verdict(True, versioned(lost, first, (3, 4, "get", None, key_value(b"a", 5, 5, 1))))
        self.assert_verdict(False, versioned(lost, first, (3, 4, "get", None, key_value(b"a", 6, 6, 1))))

    def test_checker_rejects_read_that_contradicts_the_revision_matched_by_a_cas(self) -> None:
        """
        A successful compare-and-swap reveals the revision of a put with unknown outcome. That put created the key, so a
        later read must report the same revision as the creation revision.
        """
        lost = (0, INFINITY, "put", b"a", None)
        read = (3, 4, "get", None, key_value(b"b", 5, 9, 2))
        for mod, expected in ((5, True), (6, False)):
            swap = (1, 2, "cas_revision", (mod, b"b"), PutResult(9, mod, 2))
            self.assert_verdict(expected, versioned(lost, swap, read))

    def test_checker_rejects_failed_cas_between_two_reads_of_the_revision_it_expected(self) -> None:
        """If reads before and after a compare-and-swap both see revision 7, a swap that expects 7 must succeed."""
        lost = (0, INFINITY, "put", b"a", None)
        before = (1, 2, "get", None, key_value(b"a", 7, 7, 1))
        for mod, expected in ((7, False), (6, True)):
            refused = (0, 0.5, "cas_revision", (mod, b"b"), False)
            forced = versioned(lost, (-2, -1, "get", None, None), refused, before)
            # The swap may come before the put, when the key is missing, and then it fails for any revision.
            self.assert_verdict(True, forced)
            late = (2.5, 2.6, "cas_revision", (mod, b"b"), False)
            self.assert_verdict(expected, versioned(lost, late, (3, 4, "get", None, key_value(b"a", 7, 7, 1)), before))

    def test_checker_rejects_read_of_a_revision_that_an_earlier_cas_failed_to_match(self) -> None:
        """
        The put does not report its revision. Compare-and-swaps that expect revisions 7, 1 and 2 then fail, so a later
        read may see any revision except those.
        """
        done = (0, 1, "put", b"a", None)
        refused = [(2 + n, 2.5 + n, "cas_revision", (mod, b"b"), False) for n, mod in enumerate((7, 1, 2))]
        for mod, expected in ((1, False), (2, False), (3, True), (6, True), (7, False), (8, True)):
            self.assert_verdict(expected, versioned(done, *refused, (9, 10, "get", None, key_value(b"a", mod, mod, 1))))

    def test_checker_rejects_delete_whose_revision_is_too_low_given_an_earlier_failed_cas(self) -> None:
        """
        A failed compare-and-swap shows that the revision of the put is not 1. It is therefore at least 2, and the
        revision of the delete is at least 3.
        """
        done, refused = (0, 1, "put", b"a", None), (2, 3, "cas_revision", (1, b"b"), False)
        for revision, expected in ((1, False), (2, False), (3, True)):
            self.assert_verdict(expected, versioned(done, refused, (4, 5, "delete", None, DeleteResult(revision, 1))))

    def test_checker_rejects_key_whose_revisions_do_not_fit_its_number_of_versions(self) -> None:
        """
        Each put takes a new revision. After three puts, the last revision of a key is at least 2 above its creation
        revision; after one put, the two are equal.
        """
        done = [(n, n + 0.5, "put", b"a", None) for n in range(3)]
        for create, mod, expected in ((5, 7, True), (5, 6, False), (5, 5, False), (1, 3, True)):
            read = (9, 10, "get", None, key_value(b"a", create, mod, 3))
            self.assert_verdict(expected, versioned(*done, read))
            put = (9, 10, "put", b"b", PutResult(mod + 1, create, 4))
            self.assert_verdict(expected, versioned(*done, put))
        self.assert_verdict(False, versioned(done[0], (9, 10, "get", None, key_value(b"a", 5, 6, 1))))

    def test_checker_rejects_put_with_a_lower_revision_than_the_preceding_delete(self) -> None:
        """Revisions must increase even across a deletion, although a deleted key keeps no revision."""
        put, gone = (0, 1, "put", b"a", PutResult(4, 4, 1)), (2, 3, "delete", None, DeleteResult(6, 1))
        self.assert_verdict(True, versioned(put, gone, (4, 5, "put", b"a", PutResult(7, 7, 1))))
        self.assert_verdict(False, versioned(put, gone, (4, 5, "put", b"a", PutResult(5, 5, 1))))

    def test_two_changes_with_the_same_revision_are_a_violation(self) -> None:
        one = versioned((0, 9, "put", b"a", PutResult(4, 4, 1)))
        other = versioned((0, 9, "put", b"b", PutResult(4, 4, 1)), key="y")
        verdict = check(one + other, VersionedRegister())
        self.assertIs(verdict.outcome, Outcome.NOT_LINEARIZABLE)
        self.assertIn("two changes have the revision 4", verdict.text())

    def test_checker_rejects_revision_older_than_an_earlier_reply_for_another_key(self) -> None:
        """A write or read that starts after a reply must not have an older revision than that reply."""
        first = versioned((0, 1, "put", b"a", PutResult(9, 9, 1)))
        for late, expected in (
            ((2, 3, "put", b"b", PutResult(8, 8, 1)), False),
            ((2, 3, "put", b"b", PutResult(10, 10, 1)), True),
            ((0.5, 3, "put", b"b", PutResult(8, 8, 1)), True),
            ((2, 3, "get", None, RangeResult(8, ())), False),
            ((2, 3, "get", None, RangeResult(9, ())), True),
        ):
            verdict = check(first + versioned(late, key="y"), VersionedRegister())
            self.assertEqual(verdict.linearizable, expected, late)
