"""``zconsensus log diff``, and what all commands of ``zconsensus log`` have in common: JSON, memory, terminals."""

from __future__ import annotations

import contextlib
import os
import pty
import re
import shlex
import subprocess
import sys
import tracemalloc
from typing import Any

import pytest

from tests.cli.log._helpers import ORDERS, Order
from tests.kits.cli import (
    CliTestCase,
    config,
    flip,
    log_in,
    make_log,
    noop,
    open_log,
    purge,
    put,
    records,
    save_snapshot,
    segments,
    tear_last_record,
    write,
)
from tests.kits.storage.log_store import result
from zlayer_consensus.cli import program
from zlayer_consensus.raft import Entry, EntryKind, HardState, LogId, LogWrite

from ... import DOCS

DOCUMENT = DOCS / "reference" / "log-tool.rst"


class DiffTests(CliTestCase):
    def setUp(self) -> None:
        super().setUp()
        self.other = self.root / "node-2"

    def make_logs(self, mine: list[Entry], theirs: list[Entry], commits: tuple[int, int] = (0, 0)) -> None:
        """Makes two logs, one record per entry."""
        for directory, node_id, entries, commit in (
            (self.data, 1, mine, commits[0]),
            (self.other, 2, theirs, commits[1]),
        ):
            with log_in(directory, node_id) as log:
                for entry in entries:
                    write(log, entry, commit=min(commit, entry.index))

    def diff(self, exit_code: int = 0) -> dict[str, Any]:
        """Compares the logs in both orders, which must give the same result."""
        one = self.lines("diff", self.data, self.other, exit_code=exit_code)[-1]
        other = self.lines("diff", self.other, self.data, exit_code=exit_code)[-1]
        self.assertEqual("result", one["kind"])
        for key in ("result", "index"):
            self.assertEqual(one.get(key), other.get(key))
        return one

    @pytest.mark.slow
    def test_logs_with_the_same_entries_in_different_records_are_equal(self) -> None:
        make_log(self.data, 60)
        with log_in(self.other, 2) as log:
            write(log, config(1), noop(2), *(put(index) for index in range(3, 61)), commit=60)
        found = self.diff()
        self.assertEqual(("equal", 60), (found["result"], found["compared"]))

    def test_log_and_its_prefix_are_reported_as_equal(self) -> None:
        make_log(self.data, 60)
        make_log(self.other, 50, node_id=2)
        found = self.diff()
        self.assertEqual(("equal", 1, 50), (found["result"], found["first"], found["last"]))
        self.assertIn("10 entries more", found["detail"])

    @pytest.mark.slow
    def test_purged_entries_are_reported_as_not_compared(self) -> None:
        make_log(self.data, 60)
        make_log(self.other, 60, node_id=2)
        purge(self.data, 30)
        found = self.diff()
        self.assertEqual((31, 60), (found["first"], found["last"]))
        self.assertIn("nothing up to 30", found["detail"])
        sides = self.of_kind("side", "diff", self.data, self.other)
        self.assertEqual([30, 0], [each["purged"]["index"] for each in sides])

    @pytest.mark.slow
    def test_difference_in_entries_committed_on_both_sides_is_a_divergence(self) -> None:
        same = [put(index) for index in range(1, 20)]
        self.make_logs([*same, put(20, 1), put(21, 3)], [*same, put(20, 2), put(21, 2)], (20, 21))
        found = self.diff(7)
        self.assertEqual(("divergence", 20), (found["result"], found["index"]))
        entries = self.of_kind("entry", "diff", self.data, self.other, exit_code=7)
        self.assertEqual([("A", 20, 1), ("B", 20, 2)], [(e["side"], e["index"], e["term"]) for e in entries])

    def test_different_entries_with_the_same_index_and_term_are_a_divergence(self) -> None:
        """This violates log matching (§5.3), even if the entries are uncommitted and differ only in time or session."""
        same = [put(index) for index in range(1, 5)]
        other = put(5)
        later = Entry.make(5, 1, EntryKind.COMMAND, other.payload, other.time_ms + 1, other.elapsed_ms, 2, 5)
        self.make_logs([*same, other], [*same, later])
        found = self.diff(7)
        self.assertEqual((5, True), (found["index"], found["same_term"]))

    @pytest.mark.slow
    def test_differing_entry_not_committed_in_both_logs_is_not_a_divergence(self) -> None:
        same = [put(index) for index in range(1, 5)]
        self.make_logs([*same, put(5, 2), put(6, 2)], [*same, put(5, 3)], (4, 4))
        self.assertEqual(("uncommitted", []), (self.diff(1)["result"], self.diff(1)["committed_at"]))
        with log_in(self.other, 2) as log:
            write(log, commit=5, term=3)
        found = self.diff(1)
        self.assertEqual(5, found["index"])
        self.assertEqual(["B"], self.lines("diff", self.data, self.other, exit_code=1)[-1]["committed_at"])

    @pytest.mark.slow
    def test_diff_treats_entries_in_a_snapshot_as_committed(self) -> None:
        """The commit index on disk may lag, but every entry in a snapshot has been applied."""
        same = [put(index) for index in range(1, 5)]
        self.make_logs([*same, put(5, 2)], [*same, put(5, 3)], (5, 4))
        self.diff(1)
        self.run_log("diff", self.data, self.other, exit_code=1)
        save_snapshot(self.other, 5, term=3)
        self.diff(7)
        self.run_log("diff", self.data, self.other, exit_code=7)

    def test_diff_detects_different_terms_at_a_purged_index(self) -> None:
        same = [put(index) for index in range(1, 5)]
        self.make_logs([*same, put(5, 2), put(6, 3)], [*same, put(5, 3), put(6, 3)], (6, 6))
        purge(self.data, 5, term=2)
        found = self.diff(7)
        self.assertEqual(5, found["index"])

    def test_logs_without_a_common_entry_are_not_called_equal(self) -> None:
        make_log(self.data, 20)
        make_log(self.other, 60, node_id=2)
        purge(self.other, 30)
        self.assertEqual("incomparable", self.diff(4)["result"])

    @pytest.mark.slow
    def test_two_empty_logs_are_equal(self) -> None:
        result(open_log(self.data, 1).close())
        result(open_log(self.other, 2).close())
        self.assertEqual(0, self.diff()["compared"])

    @pytest.mark.slow
    def test_diff_masks_payloads_unless_asked_to_show_them(self) -> None:
        self.make_logs([put(1, value=b"secret-a")], [put(1, value=b"secret-b")])
        pair = (self.data, self.other)
        for arguments in ((), ("--json",)):
            masked = self.run_log("diff", *pair, *arguments, exit_code=7).output
            self.assertNotIn("secret", masked)
            self.assertNotIn(b"secret".hex(), masked)
        shown = self.run_log("diff", *pair, "--payload", "hex", exit_code=7).output
        self.assertIn(b"secret-a".hex(), shown)
        self.assertIn(b"secret-b".hex(), shown)
        self.run_log("diff", *pair, "--payload", "hex", "--application", "tests.cli.log._helpers:orders", exit_code=2)
        self.assertNotIn("crc", self.run_log("diff", *pair, "--payload", "none", "--json", exit_code=7).output)

    @pytest.mark.slow
    def test_application_option_decodes_the_differing_commands(self) -> None:
        mine, theirs = (
            Entry.make(1, 1, EntryKind.COMMAND, ORDERS.encode_request(Order(item, 3)), 5)
            for item in ("apples", "pears")
        )
        self.make_logs([mine], [theirs])
        arguments = ("diff", self.data, self.other, "--application", "tests.cli.log._helpers:orders")
        entries = self.of_kind("entry", *arguments, exit_code=7)
        self.assertEqual(["apples", "pears"], [each["payload"]["item"] for each in entries])
        self.assertIn("Order(item='pears', count=3", self.run_log(*arguments, exit_code=7).output)

    def test_logs_of_different_clusters_are_not_compared(self) -> None:
        make_log(self.data, 5)
        with log_in(self.other, 2, cluster=b"d" * 16) as log:
            write(log, put(1))
        self.assertIn("different clusters", self.diff(4)["detail"])

    def test_log_without_a_cluster_id_is_compared(self) -> None:
        """The log of an embedded node may have no cluster id."""
        for directory, node_id, cluster, entry in ((self.data, 1, b"", put(1)), (self.other, 2, b"c" * 16, put(1, 2))):
            with log_in(directory, node_id, cluster) as log:
                write(log, entry, commit=1)
        self.assertEqual(1, self.diff(7)["index"])

    @pytest.mark.slow
    def test_error_names_the_log_that_is_damaged(self) -> None:
        make_log(self.data, 60)
        make_log(self.other, 60, node_id=2)
        path = segments(self.other)[-1]
        flip(path, records(path)[2].position + 80)
        found = self.run_log("diff", self.data, self.other, exit_code=5)
        self.assertIn("B cannot be compared", found.stderr)
        flip(path, records(path)[2].position + 80)
        path = segments(self.other)[0]
        flip(path, records(path)[2].position + 80)
        found = self.run_log("diff", self.data, self.other, exit_code=5)
        self.assertIn(path.name, found.stderr)

    def test_log_of_a_running_node_can_be_compared(self) -> None:
        make_log(self.data, 30)
        make_log(self.other, 30, node_id=2)
        with log_in(self.data) as log:
            write(log, put(31), commit=30)
            self.assertEqual(30, self.diff()["compared"])


class DocumentTests(CliTestCase):
    """The JSON output, which scripts rely on, is documented."""

    def documented(self) -> dict[str, set[str]]:
        """Reads the table of JSON objects: the keys of each kind."""
        text = DOCUMENT.read_text(encoding="utf-8")
        rows = re.findall(r"^   \* - ``(\w+)``\n     - (.*(?:\n       .*)*)", text, re.MULTILINE)
        return {kind: set(re.findall(r"``(\w+)``", keys)) for kind, keys in rows}

    @pytest.mark.slow
    def test_every_json_object_and_key_is_documented(self) -> None:
        with log_in(self.data) as log:
            session = Entry.make(3, 1, EntryKind.SESSION, b"\x83\x19\xea\x60\x19\x03\xe8\x18\x40", 7)
            write(log, config(1), noop(2), session, Entry.make(4, 1, EntryKind.COMMAND, b"\xff", 8), commit=1)
            for index in range(5, 60):
                write(log, put(index), commit=4)
            order = Entry.make(59, 2, EntryKind.COMMAND, ORDERS.encode_request(Order("pears", 3)), 9)
            write(log, order, after=58, commit=58)
            result(log.purge(LogId(1, 20)))
        save_snapshot(self.data, 30)
        other = self.root / "node-2"
        with log_in(other, 2) as log:
            write(log, *(put(index) for index in range(1, 59)), put(59, 3), commit=58)
            result(log.write(LogWrite(reset=LogId(4, 80), hard_state=HardState(4, 0, 80))))
            for index in range(81, 120):
                write(log, put(index, 4, value=b"v" * 1000), commit=80)
        lines = [*self.lines("dump", other), *self.lines("stat", self.data), *self.lines("verify", self.data)]
        lines += self.lines("diff", self.data, self.data)
        for payload in ("hex", "text", "none", "decoded"):
            lines += self.lines("dump", self.data, "--payload", payload)
        lines += self.lines("dump", self.data, "--application", "tests.cli.log._helpers:orders")
        tear_last_record(other)
        lines += self.lines("dump", other, exit_code=1)
        lines += self.lines("verify", other, exit_code=5)
        result(open_log(other, 2).close())
        lines += self.lines("stat", other, exit_code=5)
        flip(segments(other)[-1], 100)
        lines += self.lines("stat", other, exit_code=5)
        segments(self.data)[1].unlink()
        lines += self.lines("stat", self.data, exit_code=5)
        known = self.documented()
        seen: dict[str, set[str]] = {}
        for line in lines:
            seen.setdefault(line["kind"], set()).update(set(line) - {"kind"})
        self.assertEqual({}, {kind: keys - known.get(kind, set()) for kind, keys in seen.items() if keys - known[kind]})
        of_replay = {"outcome", "version", "value"}  # the tests of the replay have these
        self.assertEqual(set(known), set(seen) | {"leftover"} | of_replay)


class ManyEntriesTests(CliTestCase):
    @pytest.mark.slow
    def test_memory_does_not_grow_with_the_log(self) -> None:
        """The log has more than 12 MiB, but a command keeps only small parts of it in memory."""
        other_directory = self.root / "node-2"
        with log_in(self.data, size=1 << 20) as log, log_in(other_directory, 2, size=1 << 20) as other:
            for first in range(1, 1201, 40):
                entries = [put(index, value=b"%d " % index * 2500) for index in range(first, first + 40)]
                for each in (log, other):
                    write(each, *entries, commit=first - 1)
        total = sum(path.stat().st_size for path in segments(self.data))
        self.assertGreater(total, 12 << 20)
        with open(os.devnull, "w", encoding="utf-8") as nowhere, contextlib.redirect_stdout(nowhere):
            for command in (
                ["dump", str(self.data)],
                ["dump", str(self.data), "--json"],
                ["dump", str(self.data), "--last", "3"],
                ["verify", str(self.data)],
                ["stat", str(self.data)],
                ["diff", str(self.data), str(other_directory)],
            ):
                tracemalloc.start()
                try:
                    with self.assertRaises(SystemExit) as ended:
                        program(["log", *command], prog_name="zconsensus")
                    peak = tracemalloc.get_traced_memory()[1]
                finally:
                    tracemalloc.stop()
                self.assertEqual(0, ended.exception.code)
                self.assertLess(peak, 5 << 20, command)


class TerminalTests(CliTestCase):
    def on_terminal(self, *arguments: str, **env: str) -> tuple[int, str]:
        """Runs the program with a terminal as stdout and stderr; returns the exit code and the output."""
        primary, secondary = pty.openpty()
        command = [sys.executable, "-m", "zlayer_consensus.cli", "log", *arguments]
        environment = {**os.environ, "TERM": "xterm", **env}
        if "NO_COLOR" not in env:
            environment.pop("NO_COLOR", None)
        with subprocess.Popen(command, stdout=secondary, stderr=secondary, env=environment) as process:
            os.close(secondary)
            shown = b""
            # The terminal reports an error once nobody has it open any more.
            with contextlib.suppress(OSError):
                while chunk := os.read(primary, 65536):
                    shown += chunk
            code = process.wait(60)
        os.close(primary)
        return code, shown.decode()

    @pytest.mark.slow
    def test_colours_and_progress_bars_appear_only_on_a_terminal(self) -> None:
        make_log(self.data, 60)
        code, shown = self.on_terminal("verify", str(self.data))
        self.assertEqual(0, code, shown)
        self.assertIn("\x1b[32m", shown)
        self.assertIn("verifying segments", shown)
        # A line that is printed during a progress bar replaces the bar instead of following it.
        for line in shown.replace("\r\n", "\n").split("\n"):
            visible = line.rpartition("\x1b[K")[2].rpartition("\r")[2]
            self.assertFalse("%" in visible and "OK" in visible, line)
        code, shown = self.on_terminal("verify", str(self.data), NO_COLOR="1")
        self.assertNotIn("\x1b[3", shown)
        plain = self.run_log("verify", self.data)
        self.assertNotIn("verifying segments", plain.output)
        self.assertNotIn("\x1b", plain.output)

    @pytest.mark.slow
    def test_verify_shows_no_progress_bar_if_no_segment_is_left_to_read(self) -> None:
        make_log(self.data, 1)
        code, shown = self.on_terminal("verify", str(self.data))
        self.assertEqual(0, code, shown)
        self.assertNotIn("verifying segments", shown)

    @pytest.mark.slow
    def test_verify_succeeds_with_closed_standard_output_and_error(self) -> None:
        """Some supervisors close the descriptors that they do not use."""
        make_log(self.data, 10)
        command = f"{shlex.quote(sys.executable)} -m zlayer_consensus.cli log verify {shlex.quote(str(self.data))}"
        for closed in (">&-", "2>&-", ">&- 2>&-"):
            found = subprocess.run(["sh", "-c", f"{command} {closed}"], capture_output=True, timeout=60, check=False)
            self.assertEqual(0, found.returncode, found)
