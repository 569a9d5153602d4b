"""The encoding of a configuration, which is read from the log and from peers."""

from typing import Any

from twisted.trial.unittest import SynchronousTestCase

from zlayer_consensus.raft import Member, Membership

GOOD = Membership.initial([Member(1, bytes(16), "a:1")]).to_plain()


class MembershipDecodingTests(SynchronousTestCase):
    """``Membership.from_plain`` refuses invalid data with an error that says what is wrong."""

    def error(self, plain: Any) -> str:
        return str(self.assertRaises(ValueError, Membership.from_plain, plain))

    def test_membership_decoding_error_names_a_missing_or_unknown_key(self) -> None:
        for key in GOOD:
            self.assertIn(key, self.error({name: value for name, value in GOOD.items() if name != key}))
        self.assertIn("witnesses", self.error({**GOOD, "witnesses": []}))

    def test_membership_decoding_error_names_the_key_of_an_invalid_value(self) -> None:
        wrong: dict[str, list[Any]] = {
            "members": [{}, [1], [GOOD["members"][0][:-1]], [[*GOOD["members"][0], 1]]],
            "levels": [[1], [0, 1], [1, True], [1, 1 << 31]],
            "schema": ["eA==", None],
        }
        for key in ("voters", "outgoing", "auto_promote", "retain", "tombstones"):
            wrong[key] = [1, [0], [True], [1 << 63], [[1]]]
        for key, values in wrong.items():
            for value in values:
                self.assertIn(f"configuration.{key}", self.error({**GOOD, key: value}))

    def test_membership_with_ids_inconsistent_with_its_members_is_refused(self) -> None:
        for key in ("voters", "outgoing", "auto_promote", "retain"):
            self.assertIn("not among the members", self.error({**GOOD, key: [2]}))
        self.assertIn("tombstoned", self.error({**GOOD, "tombstones": [1]}))
        self.assertIn("twice", self.error({**GOOD, "members": GOOD["members"] * 2}))

    def test_membership_with_an_invalid_member_is_refused(self) -> None:
        (good,) = GOOD["members"]
        wrong: dict[str, list[Any]] = {  # in the order of the fields
            "node id": [0, 1 << 63, True, "1"],
            "incarnation": [bytes(15), bytes(17), "x" * 16],
            "peer_address": ["", "x" * 256, b"a:1"],
            "client_address": ["x" * 256, b"a:1", None],
            "name": ["two words", 7],
            "former_address": ["x" * 256, b"a:1", None],
            "planned": [0, None],
        }
        for position, (field, values) in enumerate(wrong.items()):
            for value in values:
                row = list(good)
                row[position] = value
                self.assertIn(field, self.error({**GOOD, "members": [row]}))

    def test_membership_with_two_members_of_one_name_is_refused(self) -> None:
        twins = Membership.initial([Member(1, bytes(16), "a:1", name="anna"), Member(2, bytes(16), "b:1", name="anna")])
        self.assertIn("two members are called anna", self.error(twins.to_plain()))
