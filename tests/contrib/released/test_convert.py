"""``zconsensus convert`` with the store from before 0.1.0, and with classes from before 0.3.0.

``test_releases`` converts and opens every recording of those classes.
"""

from __future__ import annotations

import re
import textwrap
from dataclasses import dataclass, replace
from datetime import datetime
from types import MappingProxyType

import pytest

import zlayer_consensus as zc
from tests import ROOT
from tests.kits.cases.releases import MEMBER, RestoringTestCase
from tests.kits.recordings.cases import TIMEOUT, unpack
from tests.kits.recordings.isolated import isolated
from tests.released._cases import PLAIN
from zlayer_consensus import blocking
from zlayer_consensus.contrib import replicated
from zlayer_consensus.contrib.kv import blocking as kv_blocking
from zlayer_consensus.contrib.replicated.sqlite import ReplicatedDatabase
from zlayer_consensus.node import read_sessions
from zlayer_consensus.storage import open_history

from ._cases import CASES, RELEASES, Shelves, Warehouse

EARLY = [RELEASES / "early" / commit for commit in ("718c05c6", "f49ea783", "77dc95bc")]
STORE = replace(
    CASES["kv"], contents=[(b"a", b"new", 2, 5, 2, 0), (b"b", b"\0\xff", 3, 3, 1, 0), (b"c", b"created", 7, 7, 1, 0)]
)
TIMES = {
    "east": "2026-12-01 00:30:00+02:00",
    "west": "2026-12-01 23:59:59.999999-03:30",
    "utc": "2026-12-01 12:00:00+00:00",
}
"""The events in the recorded diary."""


class Diary(ReplicatedDatabase):
    migrations = MappingProxyType({1: "CREATE TABLE events (name TEXT, at TEXT, in_utc TEXT)"})

    @replicated.query
    def names_at(self, at: datetime) -> list[str]:
        return [row[0] for row in self.db.execute("SELECT name FROM events WHERE at = ?", [at])]


def _migration_in_the_manual():
    page = (ROOT / "docs" / "contrib" / "class-operation.rst").read_text()
    return textwrap.dedent(re.search(r"code-block:: sql\n\n((?: .*\n)+)", page)[1])


class MigratedDiary(Diary, name="Diary"):
    migrations = MappingProxyType({**Diary.migrations, 2: _migration_in_the_manual()})


class ShelvesInDatabase(Warehouse, name="Shelves"):
    pass


@dataclass
class WarehouseWithFields(Shelves, name="Warehouse"):
    pass


def case_of(kind):
    return replace(CASES["class"], application=zc.Application(kind), reference=f"{__name__}:{kind.__name__}")


class EarlyStoreTests(RestoringTestCase):
    def sources(self):
        """Yield a backup and a directory of each commit, with the values in memory and in files."""
        for early in EARLY:
            for kind in "kv", "kv-files":
                yield early / kind / "state.backup"
                yield unpack(early / kind, self.root / early.name, "stopped")

    def check_pending_work(self, kind, address):
        with kv_blocking.KeyValueClient([address], discover=False, timeout=TIMEOUT) as store:
            self.assertEqual(list(store.leases()), [7] if "77dc95bc" in kind else [])

    @pytest.mark.slow
    def test_store_is_restored_with_its_keys_and_leases(self):
        for source in self.sources():
            self.check_whole(str(source), STORE, self.restore(STORE, self.convert(STORE, source)[0]))

    def test_history_and_sessions_are_kept(self):
        for source in self.sources():
            backup, _ = self.convert(STORE, source)
            with open_history(str(backup)) as saved:
                self.assertTrue(read_sessions(saved.chunks).has_applied(8, 1))
                history = b"".join(chunk for chunk in saved.chunks if chunk.startswith(b"V"))
            self.assertIn(b"old", history)
            self.assertIn(b"soon", history)

    def test_data_of_a_state_machine_is_not_taken_for_a_store(self):
        backup = ROOT / "tests" / "released" / "early" / "718c05c6" / "plain" / "state.backup"
        self.assertIn("does not start with its header", self.convert(STORE, backup, exit_code=9)[1])

    def test_snapshot_with_files_is_refused_for_a_state_machine(self):
        _, output = self.convert(PLAIN, EARLY[1] / "kv-files" / "state.backup", exit_code=9)
        self.assertIn("its snapshot has files", output)
        self.assertIn("The commit f49ea783", output)

    def test_store_is_not_taken_for_a_class(self):
        for kind in "class", "database":
            _, output = self.convert(CASES[kind], EARLY[2] / "kv" / "state.backup", exit_code=9)
            self.assertIn("The commit 77dc95bc", output)


class FormerClassTests(RestoringTestCase):
    folder = RELEASES / "0.2.0"

    def test_restore_refuses_the_backup_and_names_the_command(self):
        options = ("--out", self.root / "new", "--member", MEMBER, "--yes", "--application", CASES["class"].reference)
        found = self.run_program("restore", self.folder / "class" / "state.backup", *options, exit_code=15)
        self.assertIn("zconsensus convert", found.output)
        self.assertFalse((self.root / "new").exists())

    def test_data_of_another_class_is_refused(self):
        _, output = self.convert(CASES["class"], self.folder / "database" / "state.backup", exit_code=2)
        self.assertIn("Warehouse", output)

    def test_other_kind_of_state_is_refused(self):
        for kind, source in (
            (ShelvesInDatabase, "class/state.backup"),
            (WarehouseWithFields, "database/state.backup"),
            (WarehouseWithFields, "database/export.sqlite"),
        ):
            self.assertIn("cannot be converted", self.convert(case_of(kind), self.folder / source, exit_code=9)[1])

    def test_class_from_0_3_0_needs_no_conversion(self):
        _, output = self.convert(CASES["class"], RELEASES / "0.3.0" / "class" / "state.backup", exit_code=2)
        self.assertIn("needs no conversion", output)

    @pytest.mark.slow
    def test_times_with_an_offset_are_named_and_match_again_after_the_migration_in_the_manual(self):
        backup, output = self.convert(case_of(Diary), self.folder / "times" / "state.backup")
        self.assertEqual(re.findall(r"(\S+) has times that are not in UTC", output), ["events.at"])

        directory = self.restore(case_of(Diary), backup)
        for kind, expected in (Diary, ["utc"]), (MigratedDiary, list(TIMES)):
            with (
                isolated(zc.Application(kind), directory) as address,
                blocking.ApplicationClient(kind, [address], discover=False, timeout=TIMEOUT) as client,
            ):
                found = [client.query(kind.names_at(datetime.fromisoformat(each))) for each in TIMES.values()]
            self.assertEqual([name for names in found for name in names], expected)
