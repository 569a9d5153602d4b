"""``zconsensus convert`` reads the state machines from before version 0.1.0, and everything else calls them old."""

from __future__ import annotations

import enum
import fcntl
import json
import subprocess
import sys
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

import pytest
from zope.interface import implementer

import zlayer_consensus as zc
from tests import ROOT
from tests.kits.applications.functions import function_application
from tests.kits.cases.releases import MEMBER, RestoringTestCase
from tests.kits.cli import fingerprint
from tests.kits.recordings.cases import unpack
from tests.kits.system import free_ports
from zlayer_consensus.daemon import replay
from zlayer_consensus.storage import BackupFile, IStateMachine

from ._cases import PLAIN, RELEASES

EARLY = [RELEASES / "early" / commit for commit in ("718c05c6", "f49ea783", "77dc95bc")]


class Colour(enum.Enum):
    RED = 1
    BLUE = 2


@dataclass(frozen=True)
class Box:
    size: tuple[int, float]
    colour: Colour = Colour.RED


@dataclass(frozen=True)
class Bag:
    label: str | None


@dataclass
class Depot:
    places: dict[int, Box | Bag] = field(default_factory=dict)
    by_colour: dict[Colour, frozenset[str]] = field(default_factory=dict)
    seen: set[tuple[int, ...]] = field(default_factory=set)
    by_code: dict[bytes, list[Box]] = field(default_factory=dict)
    spare: Box | None = None
    note: Any = None


@dataclass
class DepotWithOtherDefault(Depot):
    note: Any = "none"


@dataclass
class DepotWithPaths(Depot):
    """The old commits saved a path as its text."""

    by_colour: dict[Colour, frozenset[Path]] = field(default_factory=dict)


@dataclass
class DepotWithConvertedPath(Depot):
    """The recorded note is a dict, as if a conversion of the application had made that of the path."""

    note: Path | None = None


@implementer(IStateMachine)
class Chunks:
    """A machine that reads its snapshots itself."""

    data = b""

    def apply(self, command, context):
        raise AssertionError("a converted backup has no commands")

    def snapshot(self, version=1):
        return iter([self.data])

    async def restore(self, chunks):
        self.data = b"".join([chunk async for chunk in chunks])


def _ignore(state, command):
    pass


TYPED = function_application(Depot(), _ignore)
UNTYPED = function_application({}, _ignore)
OTHER_DEFAULT = function_application(DepotWithOtherDefault(), _ignore)
PATHS = function_application(DepotWithPaths(), _ignore)
OWN_CONVERSION = function_application(DepotWithConvertedPath(), _ignore)
VERSION_2 = function_application(Depot(), _ignore, version=2)
CHUNKS = zc.Application(Chunks)


def case_of(name):
    return replace(PLAIN, application=globals()[name], reference=f"{__name__}:{name}")


class EarlyDataTests(RestoringTestCase):
    def states(self, kind, name):
        """Return the converted state from each commit."""
        case = case_of(name)
        return [replay(case.application, self.convert(case, each / kind / "state.backup")[0]) for each in EARLY]

    @pytest.mark.slow
    def test_backup_and_stopped_directory_are_restored_whole(self):
        for early in EARLY:
            for source in early / "plain" / "state.backup", unpack(early / "plain", self.root / early.name, "stopped"):
                backup, output = self.convert(PLAIN, source)
                self.assertEqual("member with the newest log" in output, source.is_dir())
                self.check_whole("plain", PLAIN, self.restore(PLAIN, backup))

    def test_declared_types_keep_their_containers_and_classes(self):
        expected = Depot(
            {2: Box((1, 2.5)), 1: Bag(None), 3: Bag("é")},
            {Colour.BLUE: frozenset({"a", "b"})},
            {(1, 2), ()},
            {b"t": [Box((0, 0.0), Colour.BLUE)]},
            Box((3, 4.0)),
            {"x": [1, None]},
        )
        for state in self.states("typed", "TYPED"):
            self.assertEqual(state, expected)
            self.assertEqual(list(state.places), [2, 1, 3])

    def test_control_characters_of_the_new_path_are_escaped(self):
        source = EARLY[0] / "plain" / "state.backup"
        for exit_code, text in ((0, "is ready"), (2, "exists already")):
            arguments = ("convert", source, self.root / "a\x07b", "--application", PLAIN.reference)
            printed = self.run_program(*arguments, exit_code=exit_code).output
            self.assertIn(f"a\\x07b {text}", printed)
            self.assertNotIn("\x07", printed)

    def test_paths_are_converted(self):
        case = case_of("PATHS")
        for early in EARLY[:2]:  # the last one has recorded the type, in which these are texts
            state = replay(case.application, self.convert(case, early / "typed" / "state.backup")[0])
            self.assertEqual(state.by_colour, {Colour.BLUE: frozenset({Path("a"), Path("b")})})

    def test_plain_values_keep_their_types_and_their_order(self):
        inner = {1: {2, 3}, (4, 5): frozenset({b"x"})}
        expected = {"z": (1, [2, (3,)]), "a": inner, "big": 1 << 80, "far": float("inf"), "t": {b"t": [1]}}
        self.assertEqual(list(map(repr, self.states("untyped", "UNTYPED"))), [repr(expected)] * 3)

    def test_machine_that_reads_its_own_snapshots_gets_the_bytes_that_were_saved(self):
        machine = self.states("plain", "CHUNKS")[0]
        self.assertTrue(machine.data.startswith(b"zstate\0\1"))
        self.assertIn(machine.data, (EARLY[0] / "plain" / "state.backup").read_bytes())

    def test_new_backup_is_private_and_has_the_name_of_the_cluster(self):
        for source in EARLY[0] / "plain" / "state.backup", unpack(EARLY[0] / "plain", self.root, "stopped"):
            path, _ = self.convert(PLAIN, source)
            self.assertEqual(path.stat().st_mode & 0o777, 0o600)
            with path.open("rb") as file:
                self.assertEqual(BackupFile(file).header.cluster_name, "zlayer")

    def test_json_names_the_file(self):
        new = self.root / "new.backup"
        found = self.run_program(
            "convert", EARLY[0] / "plain" / "state.backup", new, "--application", PLAIN.reference, "--json"
        )
        self.assertEqual(json.loads(found.stdout), {"kind": "converted", "file": str(new), "warnings": []})

    def test_commands_after_the_snapshot_are_refused_with_the_commit_that_applies_them(self):
        for early in EARLY:
            _, output = self.convert(PLAIN, unpack(early / "plain", self.root / early.name), exit_code=15)
            self.assertIn(f"with the commit {early.name}", output)

    def test_state_of_another_type_is_refused_with_the_commit_that_reads_it(self):
        for early in EARLY:
            _, output = self.convert(PLAIN, early / "typed" / "state.backup", exit_code=9)
            self.assertIn("by_code", output)
            self.assertIn(f"The commit {early.name}", output)

    def test_other_default_is_refused_where_the_data_omits_defaults(self):
        _, output = self.convert(case_of("OTHER_DEFAULT"), EARLY[2] / "typed" / "state.backup", exit_code=9)
        self.assertIn("state.note has another constant default", output)

    def test_value_with_a_conversion_of_its_own_is_refused_with_the_commit_that_reads_it(self):
        for early in EARLY[:2]:  # the last one has the present form of values
            _, output = self.convert(case_of("OWN_CONVERSION"), early / "typed" / "state.backup", exit_code=9)
            self.assertIn("state.note was saved by a conversion of the application's own", output)
            self.assertIn(f"The commit {early.name}", output)

    def test_application_of_another_version_is_refused(self):
        _, output = self.convert(case_of("VERSION_2"), EARLY[2] / "typed" / "state.backup", exit_code=9)
        self.assertIn("it is at version 1 of its application", output)

    def test_damage_is_refused(self):
        for number, (pattern, offset) in enumerate([("snap/6-1/0", 30), ("snap/6-1/manifest", 60), ("wal/*", 4200)]):
            directory = unpack(EARLY[0] / "plain", self.root / str(number), "stopped")
            [path] = directory.glob(pattern)
            data = bytearray(path.read_bytes())
            data[offset] ^= 1
            path.write_bytes(data)
            self.assertIn(path.name, self.convert(PLAIN, directory, exit_code=5)[1])

    def test_directory_without_its_log_is_refused(self):
        directory = unpack(EARLY[0] / "plain", self.root)
        next(directory.glob("wal/*.seg")).unlink()
        self.assertIn("a segment of the log is missing", self.convert(PLAIN, directory, exit_code=5)[1])

    def test_directory_of_a_running_node_is_refused(self):
        directory = unpack(EARLY[0] / "plain", self.root, "stopped")
        with (directory / "LOCK").open("rb") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            self.assertIn("the node is running", self.convert(PLAIN, directory, exit_code=4)[1])

    def test_nothing_is_written_over_a_file_or_into_the_directory(self):
        directory = unpack(EARLY[0] / "plain", self.root, "stopped")
        (self.root / "taken").write_text("kept")
        before = fingerprint(self.root)
        for path, reason in (self.root / "taken", "exists already"), (directory / "snap" / "new", "is inside"):
            found = self.run_program("convert", directory, path, "--application", PLAIN.reference, exit_code=2)
            self.assertIn(reason, found.output)
        self.assertEqual(fingerprint(self.root), before)

    def test_new_path_that_cannot_be_a_file_is_refused_by_its_name(self):
        source = EARLY[0] / "plain" / "state.backup"
        for path in f"{self.root}/missing/new", f"{self.root}/new/":
            found = self.run_program("convert", source, path, "--application", PLAIN.reference, exit_code=2)
            self.assertIn(f"{path} cannot be written", found.output)

    def test_data_that_a_node_reads_needs_no_conversion(self):
        folder = RELEASES / "0.1.0" / "plain"
        for source in folder / "state.backup", unpack(folder, self.root):
            self.assertIn("needs no conversion", self.convert(PLAIN, source, exit_code=2)[1])

    def test_other_commands_call_the_data_old_and_not_damaged(self):
        for early in EARLY:
            backup = early / "plain" / "state.backup"
            directory = unpack(early / "plain", self.root / early.name)
            for arguments in (
                ("restore", backup, "--out", self.root / "new", "--member", MEMBER, "--yes"),
                ("backup", "--verify", backup),
                ("check", PLAIN.reference, backup),
                ("backup", self.root / "new", "--directory", directory),
                ("log", "verify", directory),
                ("log", "stat", directory),
                ("log", "dump", directory),
                ("log", "replay", directory, "--application", PLAIN.reference),
            ):
                self.assertIn("zconsensus convert", self.run_program(*arguments, exit_code=15).output)

    @pytest.mark.slow
    def test_node_calls_the_directory_old_and_changes_no_data(self):
        def data(directory):
            files = (each for each in directory.rglob("*") if each.is_file() and each.name != "LOCK")
            return {each: each.read_bytes() for each in files}

        for early in EARLY:
            directory = unpack(early / "plain", self.root / early.name)
            before = data(directory)
            self.assertIn("a version before 0.1.0 has written", self.refusal_of_node(PLAIN, directory))
            self.assertEqual(data(directory), before)

    @pytest.mark.slow
    def test_twistd_calls_the_directory_old_without_a_traceback(self):
        directory = unpack(EARLY[0] / "plain", self.root)
        peer, client = free_ports(2)
        config = self.root / "node.toml"
        config.write_text(
            f"""
            [node]
            id = 1
            data_dir = "{directory}"
            application = "{PLAIN.reference}"
            [listen]
            peer = "tcp:{peer}:interface=127.0.0.1"
            client = "tcp:{client}:interface=127.0.0.1"
            [cluster]
            members = [{{ id = 1, peer = "127.0.0.1:{peer}", client = "127.0.0.1:{client}" }}]
            """
        )
        twistd = [sys.executable, "-c", "from twisted.scripts.twistd import run; run()", "-n", "--pidfile="]
        for options in [], ["--check"]:
            command = [*twistd, "zconsensus", "--config", config, *options]
            done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=60, check=False)
            self.assertEqual(done.returncode, 15, done.stderr)
            self.assertIn("zconsensus convert", done.stderr)
            self.assertNotIn("Traceback", done.stderr + done.stdout)
