"""The encoding of entries, run ids, and the feature levels of a restored cluster."""

from __future__ import annotations

from unittest import TestCase

from zlayer_consensus.raft import FIRST_LEVELS, TOOLKIT_LEVEL, Entry, EntryKind, FeatureLevels, RunId


class EntryTests(TestCase):
    def test_entry_of_each_kind_is_decoded_even_without_a_payload(self) -> None:
        for kind in EntryKind:
            entry = Entry.make(index=7, term=3, kind=kind, time_ms=1000, elapsed_ms=20)
            decoded = Entry.decode(entry.raw)
            self.assertEqual((decoded, decoded.times()), (entry, (1000, 20)))

    def test_entry_with_an_incomplete_header_is_refused(self) -> None:
        raw = Entry.make(7, 3, EntryKind.NOOP).raw
        self.assertRaises(ValueError, Entry.decode, raw[:-1])

    def test_entry_of_an_unknown_kind_is_refused(self) -> None:
        raw = Entry.make(7, 3, max(EntryKind) + 1).raw
        self.assertRaises(ValueError, Entry.decode, raw)


class RunIdTests(TestCase):
    def test_copy_is_told_apart_although_a_nonce_has_a_zero_byte(self) -> None:
        """Only a nonce that is all zeros is unknown. About one random nonce in 32 has a zero somewhere."""
        for position in range(8):
            nonce = b"a" * position + b"\0" + b"a" * (7 - position)
            run = RunId(1, nonce)
            copy = RunId(1, b"x" * 8)
            for later in (run, run.next(b"b" * 8)):
                self.assertEqual((later.continues(run), later.continues(copy)), (True, False))


class RestoredLevelsTests(TestCase):
    def test_restored_cluster_gets_the_toolkit_level_of_this_version(self) -> None:
        levels = FIRST_LEVELS.for_new_cluster(has_commands=False)
        self.assertEqual(levels, FeatureLevels(TOOLKIT_LEVEL, FIRST_LEVELS.application))

    def test_restored_cluster_keeps_its_levels_if_it_has_to_apply_old_commands(self) -> None:
        self.assertEqual(FIRST_LEVELS.for_new_cluster(has_commands=True), FIRST_LEVELS)
