"""``zconsensus log dump``: records and entries, filters, payloads."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Callable
from hashlib import sha256
from pathlib import Path
from typing import Any

import pytest

from tests.cli.log._helpers import ORDERS, Order
from tests.kits.cli import (
    CliTestCase,
    add_torn_record,
    config,
    flip,
    log_in,
    make_log,
    noop,
    overwrite,
    put,
    records,
    segments,
    write,
)
from tests.kits.storage.log_store import result
from zlayer_consensus.raft import Entry, EntryKind, HardState, LogId, LogWrite


class DumpTests(CliTestCase):
    def indexes(self, *arguments: object) -> list[int]:
        return [line["index"] for line in self.of_kind("entry", "dump", self.data, *arguments)]

    @pytest.mark.slow
    def test_every_entry_is_shown_once_in_order_over_all_segments(self) -> None:
        make_log(self.data, 60)
        self.assertGreater(len(segments(self.data)), 2)
        self.assertEqual(list(range(1, 61)), self.indexes())
        files = [line["file"] for line in self.of_kind("segment", "dump", self.data)]
        self.assertEqual([f"wal/{path.name}" for path in segments(self.data)], files)

    def test_digest_entries_are_shown(self) -> None:
        make_log(self.data, 3)
        with log_in(self.data) as log:
            write(log, Entry.make(4, 1, EntryKind.DIGEST))
        [entry] = self.of_kind("entry", "dump", self.data, "--type", "digest")
        self.assertEqual((4, "digest"), (entry["index"], entry["type"]))

    def test_timer_entries_are_shown(self) -> None:
        make_log(self.data, 3)
        with log_in(self.data) as log:
            write(log, Entry.make(4, 1, EntryKind.TIMER, elapsed_ms=9000))
        [entry] = self.of_kind("entry", "dump", self.data, "--type", "timer")
        self.assertEqual((4, "timer", 9000), (entry["index"], entry["type"], entry["elapsed_ms"]))

    @pytest.mark.slow
    def test_truncations_purges_and_resets_are_shown_in_order(self) -> None:
        with log_in(self.data) as log:
            write(log, config(1), put(2), put(3), commit=1)
            write(log, put(3, 2), after=2, commit=2)
            result(log.purge(LogId(1, 2)))
            result(log.write(LogWrite(reset=LogId(4, 9), hard_state=HardState(4, 0, 9))))
        kinds = [line["kind"] for line in self.lines("dump", self.data)]
        expected = ["segment", "record", "entry", "entry", "entry", "state", "record", "truncate", "entry", "state"]
        self.assertEqual(expected, kinds[:10])
        [reset] = self.of_kind("reset", "dump", self.data)
        [purge] = self.of_kind("purge", "dump", self.data)
        self.assertEqual((4, 9, 1, 2), (reset["term"], reset["index"], purge["term"], purge["index"]))
        self.assertEqual(2, self.of_kind("truncate", "dump", self.data)[0]["last"])

    @pytest.mark.slow
    def test_entries_can_be_filtered_by_index_term_and_type(self) -> None:
        with log_in(self.data) as log:
            write(log, config(1), noop(2), put(3), commit=1)
            write(log, noop(4, 2), put(5, 2), put(6, 2))
            settings = b"\x84\x19\xea\x60\x19\x03\xe8\x18\x40\x19\x27\x10"
            session = Entry.make(7, 3, EntryKind.SESSION, settings, 1_700_000_000_007)
            write(log, session, term=3)
        self.assertEqual([2, 3, 4], self.indexes("--from", 2, "--to", 4))
        self.assertEqual([4, 5, 6], self.indexes("--term", 2))
        self.assertEqual([4, 5, 6, 7], self.indexes("--term", 2, "--term", 3))
        self.assertEqual([1], self.indexes("--type", "config"))
        self.assertEqual([2, 4, 7], self.indexes("--type", "noop", "--type", "session"))
        self.assertEqual([5], self.indexes("--type", "command", "--from", 4, "--to", 5))
        self.assertEqual([6, 7], self.indexes("--last", 2))
        self.assertEqual(list(range(1, 8)), self.indexes("--last", 100))
        [shown] = self.of_kind("entry", "dump", self.data, "--type", "session")
        self.assertEqual(
            {"ttl_ms": 60000, "max_sessions": 1000, "window": 64, "reply_bytes": 10000}, shown["session_settings"]
        )

    def test_truncation_is_shown_under_every_filter(self) -> None:
        with log_in(self.data) as log:
            write(log, config(1), put(2), put(3), commit=1)
            write(log, noop(3, 2), after=2, commit=2)
        for arguments in (("--type", "command"), ("--term", 1), ("--from", 3), ("--to", 3), ("--last", 2)):
            shown = [
                each for each in self.lines("dump", self.data, *arguments) if each["kind"] in ("entry", "truncate")
            ]
            kinds = [each["kind"] for each in shown]
            replaced = shown[kinds.index("truncate") - 1]
            self.assertEqual((3, 1), (replaced["index"], replaced["term"]), arguments)

    @pytest.mark.slow
    def test_truncation_of_an_earlier_segment_is_shown_with_an_index_range(self) -> None:
        with log_in(self.data) as log:
            write(log, config(1), noop(2), commit=1)
            for index in range(3, 40):
                write(log, put(index), commit=1)
            for index in range(3, 60):
                write(log, put(index, 2), after=2 if index == 3 else None, commit=2)
        for first in (5, 20, 38):
            truncations = self.of_kind("truncate", "dump", self.data, "--from", first, "--to", first)
            self.assertEqual([2], [each["last"] for each in truncations], first)

    def test_last_counts_the_selected_entries(self) -> None:
        with log_in(self.data) as log:
            write(log, config(1), put(2), put(3), put(4), noop(5, 2), noop(6, 2), commit=1)
        self.assertEqual([3, 4], self.indexes("--type", "command", "--last", 2))
        self.assertEqual([4], self.indexes("--term", 1, "--last", 1))
        self.assertEqual([2, 3, 4], self.indexes("--type", "command", "--last", 9))
        self.assertEqual([], self.indexes("--type", "timer", "--last", 1))

    @pytest.mark.slow
    def test_type_filter_can_select_seals_marks_and_hard_states(self) -> None:
        make_log(self.data, 60)
        kinds = {line["kind"] for line in self.lines("dump", self.data, "--type", "seal")}
        self.assertEqual({"segment", "record", "seal"}, kinds)
        self.assertEqual(len(segments(self.data)) - 1, len(self.of_kind("seal", "dump", self.data, "--type", "seal")))
        marks = self.of_kind("record", "dump", self.data, "--type", "mark")
        self.assertEqual(["mark"], [each["type"] for each in marks])
        states = self.of_kind("state", "dump", self.data, "--type", "state")
        self.assertEqual(59, states[-1]["commit"])

    @pytest.mark.slow
    def test_index_range_also_filters_hard_states_and_marks(self) -> None:
        """A record matches by its entries or, if it has none, by the log's last index when it was written."""
        with log_in(self.data) as log:
            write(log, config(1), noop(2), commit=1)
            write(log, put(3), commit=2)
            write(log, put(4), commit=3)
            write(log, commit=4, term=1)
            write(log, put(5), commit=4)

        def commits(*arguments: object) -> list[int]:
            shown = self.of_kind("state", "dump", self.data, "--type", "state", *arguments)
            return [each["commit"] for each in shown]

        self.assertEqual([1, 2, 3, 4, 4], commits())
        self.assertEqual([1, 2], commits("--to", 3))
        self.assertEqual([3, 4, 4], commits("--from", 4))
        self.assertEqual([3, 4], commits("--from", 4, "--to", 4))
        self.assertEqual([4], commits("--last", 1))
        self.assertEqual([], self.of_kind("record", "dump", self.data, "--type", "mark", "--to", 4))
        self.assertEqual(1, len(self.of_kind("record", "dump", self.data, "--type", "mark", "--from", 5)))

    @pytest.mark.slow
    def test_index_range_gives_the_same_entries_as_a_full_dump(self) -> None:
        """The dump uses seals to skip segments, which must also work after truncations."""
        with log_in(self.data) as log:
            write(log, config(1), noop(2), commit=1)
            for index in range(3, 40):
                write(log, put(index), commit=1)
            for index in range(20, 60):
                write(log, put(index, 2), after=index - 1, commit=19)
        everything = self.of_kind("entry", "dump", self.data)
        live = {each["index"]: each["term"] for each in everything}
        for first, last in ((1, 60), (5, 9), (18, 22), (38, 41), (59, 59), (60, 70)):
            some = self.of_kind("entry", "dump", self.data, "--from", first, "--to", last)
            newest = {each["index"]: each["term"] for each in some}
            self.assertEqual({n: term for n, term in live.items() if first <= n <= last}, newest)

    @pytest.mark.slow
    def test_payload_can_be_omitted_or_shown_as_hex_or_text(self) -> None:
        with log_in(self.data) as log:
            write(log, Entry.make(1, 1, EntryKind.COMMAND, b"caf\xc3\xa9\x1b[31m", 5))

        def shown(*arguments: object) -> dict[str, Any]:
            [entry] = self.of_kind("entry", "dump", self.data, *arguments)
            return {key: value for key, value in entry.items() if key.startswith("payload")}

        self.assertEqual({"payload_bytes": 10}, shown("--payload", "none"))
        self.assertEqual({"payload_bytes": 10, "payload_hex": "636166c3a91b5b33316d"}, shown("--payload", "hex"))
        self.assertEqual({"payload_bytes": 10, "payload_text": "café\x1b[31m"}, shown("--payload", "text"))
        # The payload is not a valid command, which is an error only if an application is named.
        self.assertNotIn("payload_error", shown("--payload", "decoded"))
        self.assertIn("payload_error", shown("--application", "tests.cli.log._helpers:orders"))

    def test_client_payloads_are_masked_by_default(self) -> None:
        """Any value from a client may be a secret. Entries that the cluster itself writes are not masked."""
        make_log(self.data, 5)
        for arguments in ((), ("--payload", "masked"), ("--json",)):
            shown = self.run_log("dump", self.data, *arguments).output
            self.assertIn(sha256(put(4).payload).hexdigest()[:12], shown)
            self.assertIn("host-1:7001", shown)
            for secret in (b"value-4", b"key-4"):
                self.assertNotIn(secret.decode(), shown)
                self.assertNotIn(secret.hex(), shown)
        self.assertIn(b"value-4".hex(), self.run_log("dump", self.data, "--payload", "hex").output)

    def test_control_characters_in_payloads_are_escaped(self) -> None:
        """Data from a client must not control the operator's terminal (A-34)."""
        with log_in(self.data) as log:
            write(log, Entry.make(1, 1, EntryKind.COMMAND, b"\x1b[2Jgone\nverdict  clean\x9b", 5))
        for mode in ("text", "decoded", "hex"):
            output = self.run_log("dump", self.data, "--payload", mode, "--color", "never").output
            self.assertNotIn("\x1b", output)
            self.assertEqual(5, len(output.splitlines()), output)

    def test_what_the_application_prints_does_not_get_into_the_json(self) -> None:
        make_log(self.data, 3)
        module = "print('imported')\nfrom tests.cli.log._helpers import orders\n"
        (self.root / "talkative.py").write_text(module, encoding="utf-8")
        self.patch(sys, "path", [str(self.root), *sys.path])
        self.patch(sys, "dont_write_bytecode", True)  # the commands must change no file

        for command in (("dump", self.data), ("diff", self.data, self.data)):
            found = self.run_log(*command, "--json", "--application", "talkative:orders")
            del sys.modules["talkative"]
            self.assertIn("imported", found.stderr)
            self.assertTrue([json.loads(line) for line in found.stdout.splitlines()])

    @pytest.mark.slow
    def test_application_option_decodes_custom_commands(self) -> None:
        with log_in(self.data) as log:
            good = ORDERS.encode_request(Order("apples", 3, b"\xff"))
            write(log, Entry.make(1, 1, EntryKind.COMMAND, good, 5), Entry.make(2, 1, EntryKind.COMMAND, b"\xff", 6))
        name = "tests.cli.log._helpers:orders"
        first, second = self.of_kind("entry", "dump", self.data, "--application", name)
        self.assertEqual({"type": "Order", "item": "apples", "count": 3, "note": {"hex": "ff"}}, first["payload"])
        self.assertIn("Order(item='apples', count=3", self.run_log("dump", self.data, "--application", name).output)
        self.assertEqual("ff", second["payload_hex"])
        self.assertIn("ConversionError", second["payload_error"])
        plain = self.of_kind("entry", "dump", self.data, "--application", "tests.kits.applications.configured:counter")
        self.assertIn("payload", plain[0])
        for wrong in ("tests.kits.applications.configured:Absent", "no.such.module:x"):
            found = self.run_log("dump", self.data, "--application", wrong, exit_code=2)
            self.assertIn(wrong, found.output)

    @pytest.mark.slow
    def test_damaged_record_is_reported_and_later_entries_are_shown(self) -> None:
        """The damage is also reported if a filter would hide the record (S-02)."""
        make_log(self.data, 60)
        path = segments(self.data)[-1]
        record = records(path)[2]
        flip(path, record.position + 100)
        for filters in ((), ("--last", 1), ("--type", "config")):
            lines = self.lines("dump", self.data, *filters, exit_code=5)
            [damage] = [line for line in lines if line["kind"] == "damage"]
            self.assertEqual((f"wal/{path.name}", record.position), (damage["file"], damage["offset"]))
            self.assertEqual(["bad"], [line["crc"] for line in lines if line.get("crc") == "bad"])
        lines = self.of_kind("entry", "dump", self.data, exit_code=5)
        self.assertEqual([n for n in range(1, 61) if n != record.first], [line["index"] for line in lines])
        newest = self.of_kind("entry", "dump", self.data, "--last", 1, exit_code=5)
        self.assertEqual([60], [each["index"] for each in newest])

    @pytest.mark.slow
    def test_damaged_record_header_does_not_hide_later_entries(self) -> None:
        """The length in a damaged header must not be trusted (S-03)."""
        make_log(self.data, 60)
        path = segments(self.data)[-1]
        record = records(path)[2]
        flip(path, record.position + 8)
        lines = self.lines("dump", self.data, exit_code=5)
        [damage] = [line for line in lines if line["kind"] == "damage"]
        self.assertEqual((record.position, record.size), (damage["offset"], damage["size"]))
        self.assertEqual(60, [line["index"] for line in lines if line["kind"] == "entry"][-1])

    @pytest.mark.slow
    def test_dump_reports_damage_that_would_prevent_a_start(self) -> None:
        """This holds even if all remaining records are valid, or a filter skips the damage (S-07, S-08, J-100)."""
        make_log(self.data, 120)
        files = segments(self.data)
        self.assertGreater(len(files), 4)
        seal = records(files[1])[-1]
        damages: list[tuple[Path, Callable[[], object]]] = [
            (files[2], files[2].unlink),
            (files[-1], files[-1].unlink),
            (self.data / "identity", lambda: flip(self.data / "identity", 30)),
            (files[1], lambda: overwrite(files[1], seal.position, bytes(seal.size))),
        ]
        for path, damage in damages:
            content = path.read_bytes()
            damage()
            self.assertEqual("refuses", self.verdict("verify", exit_code=5)["opening"])
            for filters in ((), ("--last", 1), ("--from", 1, "--to", 2), ("--type", "config")):
                found = self.verdict("dump", *filters, exit_code=5)
                self.assertEqual("refuses", found["opening"], (path, filters))
            path.write_bytes(content)
        self.run_log("dump", self.data)

    @pytest.mark.slow
    def test_filtered_dump_reports_damage_only_in_segments_that_it_reads(self) -> None:
        """Only ``verify`` reads everything, as docs/reference/log-tool.rst says."""
        make_log(self.data, 120)
        path = segments(self.data)[1]
        record = records(path)[2]
        flip(path, record.position + 100)
        self.run_log("dump", self.data, "--from", record.first + 60)
        self.run_log("dump", self.data, "--last", 2)
        self.run_log("dump", self.data, "--to", record.first, exit_code=5)
        self.run_log("verify", self.data, exit_code=5)

    @pytest.mark.slow
    def test_torn_tail_does_not_hide_corruption_in_an_earlier_segment(self) -> None:
        """A starting node would truncate the torn tail and not notice the corruption (S-01, S-02)."""
        make_log(self.data, 60)
        offset = add_torn_record(self.data)
        lines = self.lines("dump", self.data, exit_code=1)
        self.assertEqual(offset, next(line["offset"] for line in lines if line["kind"] == "damage"))
        self.assertEqual(("verdict", "torn"), (lines[-1]["kind"], lines[-1]["verdict"]))
        self.assertEqual(60, [line["index"] for line in lines if line["kind"] == "entry"][-1])
        path = segments(self.data)[0]
        flip(path, records(path)[2].position + 100)
        self.assertIn("does not read", self.run_log("dump", self.data, exit_code=5).stderr)
        verdict = self.verdict("dump", exit_code=5)
        self.assertEqual(("rot", f"wal/{path.name}"), (verdict["verdict"], verdict["file"]))
        self.assertEqual("cuts the torn tail", verdict["opening"])

    def test_damaged_segment_header_is_reported(self) -> None:
        make_log(self.data, 60)
        path = segments(self.data)[1]
        overwrite(path, 60, b"\xff")
        lines = self.lines("dump", self.data, exit_code=5)
        self.assertEqual([f"wal/{path.name}"], [line["file"] for line in lines if line["kind"] == "damage"])
        self.assertIn(60, [line["index"] for line in lines if line["kind"] == "entry"])

    def test_path_that_is_not_a_data_directory_exits_with_4(self) -> None:
        self.run_log("dump", self.root / "absent", exit_code=4)
        self.run_log("dump", self.root, exit_code=4)
        file = self.root / "file"
        file.write_bytes(b"")
        for command in ("dump", "stat", "verify"):
            self.assertIn("is not a directory", self.run_log(command, file, exit_code=4).output)
        make_log(self.data, 3)
        self.assertIn("is not a directory", self.run_log("diff", self.data, file, exit_code=4).output)

    def test_dump_shows_the_original_payload_of_a_striped_record(self) -> None:
        with log_in(self.data) as log:
            write(log, Entry.make(1, 1, EntryKind.COMMAND, bytes(2000), 5))
        [record] = [each for each in self.of_kind("record", "dump", self.data) if each["type"] == "batch"]
        self.assertTrue(record["striped"])
        [entry] = self.of_kind("entry", "dump", self.data, "--payload", "hex")
        self.assertEqual("00" * 2000, entry["payload_hex"])

    def test_color_option_controls_colours_except_in_json(self) -> None:
        make_log(self.data, 3)
        for arguments, env, colourful in (
            ((), {}, False),
            (("--color", "always"), {"NO_COLOR": "1"}, True),
            (("--color", "never"), {}, False),
            (("--color", "always", "--json"), {}, False),
        ):
            output = self.run_log("dump", self.data, *arguments, env=env).output
            self.assertEqual(colourful, "\x1b[" in output, arguments)


class UsageTests(CliTestCase):
    def test_invalid_arguments_exit_with_2(self) -> None:
        for arguments in (
            (),
            ("dump",),
            ("dump", self.root, "--payload", "loud"),
            ("dump", self.root, "--from", "x"),
            ("dump", self.root, "--from", "5", "--to", "4"),
            ("dump", self.root, "--from", "5", "--last", "4"),
            ("dump", self.root, "--application", "tests.cli.log._helpers:orders", "--payload", "hex"),
            ("diff", self.root),
            ("polish", self.root),
            ("dump", ""),
            ("diff", self.root, ""),
        ):
            self.run_log(*arguments, exit_code=2)

    def test_each_log_command_has_help(self) -> None:
        for command in ("dump", "verify", "stat", "diff"):
            self.assertIn("Usage", self.run_log(command, "--help").output)

    @pytest.mark.slow
    def test_dump_exits_quietly_with_141_when_its_output_is_closed(self) -> None:
        """Piping into ``head`` must not give the exit code of a torn tail."""
        make_log(self.data, 400)
        command = [sys.executable, "-m", "zlayer_consensus.cli", "log", "dump", str(self.data)]
        reading, writing = os.pipe()
        os.close(reading)
        try:
            done = subprocess.run(command, stdout=writing, stderr=subprocess.PIPE, timeout=60, check=False)
        finally:
            os.close(writing)
        self.assertEqual((141, b""), (done.returncode, done.stderr))
