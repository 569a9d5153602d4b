"""``zconsensus log`` decodes the commands of the store."""

from __future__ import annotations

from typing import Any

import pytest

from tests.kits.cli import START_MS, CliTestCase, config, log_in, noop, records, segments, write
from tests.kits.simulated_nodes.real_files import LibraryTestCase
from zlayer_consensus.contrib import kv
from zlayer_consensus.contrib.kv import AsClient, Compare, Comparison, Grant, KeepAlive, Put, Target, Txn, encode
from zlayer_consensus.raft import Entry, EntryKind


def put(index: int, value: bytes = b"") -> Entry:
    """Make an entry that puts a key, in client session 2."""
    payload = encode(Put(b"key-%d" % index, value or b"value-%d" % index))
    return Entry.make(index, 1, EntryKind.COMMAND, payload, START_MS + index, index, 2, index)


class DumpTests(CliTestCase):
    def make_log(self) -> None:
        with log_in(self.data) as log:
            write(log, config(1), noop(2))
            for index in (3, 4, 5):
                write(log, put(index), commit=index - 1)

    def test_puts_are_masked_by_default_and_decoded_on_request(self) -> None:
        self.make_log()
        for arguments in ((), ("--payload", "masked"), ("--json",)):
            shown = self.run_log("dump", self.data, *arguments).output
            for secret in (b"value-4", b"key-4"):
                self.assertNotIn(secret.decode(), shown)
                self.assertNotIn(secret.hex(), shown)
        self.assertIn("value-4", self.run_log("dump", self.data, "--payload", "decoded").output)
        self.assertIn("value-4", self.run_log("dump", self.data, "--application", "kv").output)
        self.run_log("dump", self.data, "--application", "kv", "--payload", "masked", exit_code=2)

    def test_entry_is_shown_with_all_its_fields(self) -> None:
        self.make_log()
        [entry] = self.of_kind("entry", "dump", self.data, "--from", 4, "--to", 4, "--payload", "decoded")
        record = next(each for each in records(segments(self.data)[0]) if each.first == 4)
        options = {"lease": "0", "prev_kv": False, "ignore_value": False, "ignore_lease": False}
        payload = {"type": "Put", "key": {"utf8": "key-4"}, "value": {"utf8": "value-4"}, **options}
        self.assertEqual(
            {
                "kind": "entry",
                "file": f"wal/{segments(self.data)[0].name}",
                "offset": record.position,
                "index": 4,
                "term": 1,
                "type": "command",
                "time_ms": 1_700_000_000_004,
                "elapsed_ms": 4,
                "session": 2,
                "sequence": 4,
                "payload_bytes": len(put(4).payload),
                "payload": payload,
            },
            entry,
        )

    @pytest.mark.slow
    def test_dump_masks_lease_commands_by_default_and_decodes_them_on_request(self) -> None:
        compare = tuple(Compare(b"key", target, Comparison.EQUAL, 7) for target in (Target.LEASE, Target.VERSION))
        nested = Txn(compare, (Txn(success=(Put(b"key", b"secret", lease=7),)),))
        commands: tuple[Any, ...] = (AsClient("anna", Grant(30)), KeepAlive(7), nested)
        with log_in(self.data) as log:
            write(log, *(Entry.make(n, 1, EntryKind.COMMAND, encode(each), 5) for n, each in enumerate(commands, 1)))
        masked = self.run_log("dump", self.data).output
        self.assertNotRegex(masked, "anna|secret")
        grant, keep_alive, txn = (e["payload"] for e in self.of_kind("entry", "dump", self.data, "--application", "kv"))
        self.assertEqual((grant["name"], grant["command"]), ("anna", {"type": "Grant", "ttl": 30, "lease": "0"}))
        self.assertEqual(keep_alive, {"type": "KeepAlive", "lease": "7"})
        self.assertEqual(txn["success"][0]["success"][0]["value"], {"utf8": "secret"})
        self.assertEqual([each["operand"] for each in txn["compare"]], ["7", 7])


class DiffTests(CliTestCase):
    def test_puts_are_masked_by_default_and_decoded_on_request(self) -> None:
        pair = (self.data, self.root / "node-2")
        for node_id, value in ((1, b"secret-a"), (2, b"secret-b")):
            with log_in(pair[node_id - 1], node_id) as log:
                write(log, put(1, value))

        for arguments in ((), ("--json",)):
            self.assertNotIn("secret", self.run_log("diff", *pair, *arguments, exit_code=7).output)
        shown = self.run_log("diff", *pair, "--payload", "decoded", exit_code=7).output
        self.assertIn("secret-a", shown)
        self.assertIn("secret-b", shown)


class ReplayTests(LibraryTestCase):
    def test_key_value_store_is_replayed(self) -> None:
        self.start(kv.APPLICATION)
        self.cluster.result(self.node.propose(kv.encode(kv.Put("colour", "red"))))
        self.assertIn("colour", self.run_log("replay", self.data, "--application", "kv").stdout)
