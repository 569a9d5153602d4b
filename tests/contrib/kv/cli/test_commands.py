"""The store's commands of ``zconsensus``, against a fake node."""

from __future__ import annotations

import sys
from io import StringIO
from unittest.mock import patch

import pytest
from click.shell_completion import ShellComplete

from tests.kits.web.fake_cluster import ONE, TWO
from tests.kits.web.remote import RemoteTestCase
from zlayer_consensus.cli import program
from zlayer_consensus.cli._cluster import _remote
from zlayer_consensus.contrib.kv import APPLICATION, Revoke, encode
from zlayer_consensus.contrib.kv._cli import _lease


class KeyCommandTests(RemoteTestCase):
    application = APPLICATION

    def test_get_prints_exactly_the_bytes_that_were_put(self) -> None:
        value = bytes(range(256))
        self.run_program("kv", "put", "logo", input=value)
        self.assertEqual(self.run_program("kv", "get", "logo").stdout_bytes, value)
        self.run_program("kv", "put", "colour", "red")
        self.assertEqual(self.run_program("kv", "get", "colour").stdout_bytes, b"red")
        [found] = self.run_json("kv", "get", "colour")
        self.assertEqual((found["key"], found["value"], found["version"]), ({"utf8": "colour"}, {"utf8": "red"}, 1))

    def test_put_reads_standard_input_if_the_value_is_a_dash(self) -> None:
        self.run_program("kv", "put", "a", "-", input=b"piped")
        self.assertEqual(self.run_program("kv", "get", "a").stdout, "piped")

    def test_closed_standard_output_fails_get_but_not_other_commands(self) -> None:
        self.run_program("kv", "put", "a", "b")
        for arguments, exit_code in (
            (["kv", "get", "a"], 2),
            (["kv", "range"], 0),
            (["status"], 0),
            (["kv", "del", "a"], 0),
        ):
            with patch.object(sys, "stdout", None), patch.object(sys, "stderr", StringIO()):
                self.assertEqual(program.main(arguments, standalone_mode=False) or 0, exit_code)

    def test_get_and_del_of_a_missing_key_exit_with_1(self) -> None:
        self.assertIn("there is no key colour", self.run_program("kv", "get", "colour", exit_code=1).stderr)
        self.run_program("kv", "put", "colour", "red")
        found = self.run_program("kv", "del", "colour", "shape", exit_code=1)
        self.assertEqual(found.stdout, "colour is deleted\nshape does not exist\n")

    def test_range_lists_selected_keys_and_escapes_control_characters(self) -> None:
        for key in ("a/1", "a/2", "b\x07"):
            self.run_program("kv", "put", key, "one\ntwo")
        self.assertEqual(self.run_program("kv", "range", "a/", "--keys-only").stdout, "a/1\na/2\n")
        self.assertEqual(self.run_program("kv", "range", "--start", "b").stdout, "b'b\\x07'  b'one\\ntwo'\n")
        self.assertEqual([each["key"]["utf8"] for each in self.run_json("kv", "range", "--limit", 2)], ["a/1", "a/2"])
        self.run_program("kv", "range", "a", "--end", "b", exit_code=2)

    def test_txn_runs_the_matching_branch_and_rejects_invalid_syntax(self) -> None:
        take = ("kv", "txn", "--if", "version lock = 0", "--then", "put lock 'anna b'", "--else", "get lock")
        self.assertEqual(self.run_program(*take).stdout, "all conditions hold\nlock is set\n")
        self.assertEqual(self.run_program(*take, exit_code=1).stdout, "some condition does not hold\nlock  anna b\n")
        for wrong in ("version lock", "size lock = 0", "version lock = a", "version 'lock = 0"):
            self.assertIn(
                "version", self.run_program("kv", "txn", "--if", wrong, "--then", "del a", exit_code=2).stderr
            )
        self.run_program("kv", "txn", "--then", "put a", exit_code=2)
        self.run_program("kv", "txn", exit_code=2)

    def test_history_command_sets_and_shows_the_history_limits(self) -> None:
        self.assertIn("at most 32,768 changes and 256 MiB", self.run_program("kv", "history", "--mib", 256).stdout)
        self.run_program("kv", "history", "--changes", 100_000)
        [shown] = self.run_json("kv", "history")
        self.assertEqual((shown["changes"], shown["size"]), (100_000, 256 << 20))

    @pytest.mark.slow
    def test_shell_completion_offers_keys_and_member_ids(self) -> None:
        for key in ("colour", "color", "shape"):
            self.run_program("kv", "put", key, "")
        completion = ShellComplete(program, {}, "zconsensus", "_ZCONSENSUS_COMPLETE")
        with patch.object(_remote, "_COMPLETION_TIMEOUT", 60.0):
            keys = completion.get_completions(["kv", "get"], "col")
            members = completion.get_completions(["transfer"], "2")
        self.assertEqual([each.value for each in keys], ["color", "colour"])
        self.assertEqual([each.value for each in members], ["2"])
        self.cluster.down = {ONE, TWO}
        self.assertEqual(completion.get_completions(["kv", "get"], "col"), [])


class DeleteCommandTests(RemoteTestCase):
    application = APPLICATION

    def setUp(self) -> None:
        super().setUp()
        for key in ("a/1", "a/2", "b"):
            self.run_program("kv", "put", key, "")

    def test_del_with_prefix_deletes_only_matching_keys(self) -> None:
        self.assertEqual(self.run_program("kv", "del", "--prefix", "a/").stdout, "2 keys deleted, revision 5\n")
        self.assertEqual(self.run_json("kv", "del", "--prefix", "a/", exit_code=1)[0]["deleted"], 0)
        self.assertEqual(self.run_program("kv", "range", "--keys-only").stdout, "b\n")

    def test_deleting_all_keys_requires_all_and_yes(self) -> None:
        """An unset shell variable gives an empty argument, or none."""
        for arguments in (["--prefix", ""], ["--prefix"], ["--prefix", "--yes"], ["--all"], ["--all", "--yes", "b"]):
            self.run_program("kv", "del", *arguments, exit_code=2)
        self.assertEqual(self.run_json("kv", "del", "--all", "--yes")[0]["deleted"], 3)


class WatchCommandTests(RemoteTestCase):
    """``tests/contrib/kv/processes/test_command_line.py`` has the tests with events."""

    application = APPLICATION

    def test_watch_of_an_empty_key_is_a_usage_error(self) -> None:
        self.run_program("kv", "watch", "", exit_code=2)

    def test_watch_exits_with_14_if_the_cluster_is_unreachable(self) -> None:
        self.simulate_time()
        self.cluster.down = {ONE}
        for arguments in ((), ("--start-revision", 2)):
            self.run_program("kv", "watch", "b", "--timeout", 0.1, *arguments, exit_code=14)


class LeaseCommandTests(RemoteTestCase):
    application = APPLICATION

    def test_lease_can_be_granted_listed_renewed_and_revoked(self) -> None:
        lease = int(self.run_program("kv", "lease", "grant", 60).stdout)
        self.run_program("kv", "put", "a", "b", "--lease", lease)
        self.assertEqual(self.run_program("kv", "lease", "list").stdout, f"{lease}\n")
        self.assertIn("is renewed for 60 s", self.run_program("kv", "lease", "keep-alive", lease, "--once").stdout)
        self.assertEqual(
            self.run_program("kv", "lease", "ttl", lease, "--keys").stdout, f"lease {lease} has 60 of 60 s left\na\n"
        )
        self.run_program("kv", "lease", "revoke", lease)
        self.run_program("kv", "get", "a", exit_code=1)
        self.assertEqual(self.run_json("kv", "lease", "list"), [])

    @pytest.mark.slow
    def test_lease_ids_are_strings_in_json(self) -> None:
        """jq and JavaScript round numbers above 2**53."""
        [granted] = self.run_json("kv", "lease", "grant", 60)
        lease = granted["id"]
        self.assertIsInstance(lease, str)
        self.run_program("kv", "put", "a", "b", "--lease", lease)
        for command in (("kv", "get", "a"), ("kv", "range")):
            self.assertEqual([each["lease"] for each in self.run_json(*command) if each["kind"] == "key"], [lease])
        for arguments in (("list",), ("ttl", lease), ("keep-alive", lease, "--once"), ("revoke", lease)):
            self.assertEqual([each["id"] for each in self.run_json("kv", "lease", *arguments)], [lease])

    def test_commands_report_a_missing_lease(self) -> None:
        for arguments, exit_code in (
            (["ttl"], 1),
            (["revoke"], 1),
            (["keep-alive"], 16),
            (["keep-alive", "--once"], 16),
        ):
            self.assertIn(
                "there is no lease 7", self.run_program("kv", "lease", *arguments, 7, exit_code=exit_code).stderr
            )
        self.assertIn("there is no lease 7", self.run_program("kv", "put", "a", "b", "--lease", 7, exit_code=19).stderr)

    def test_keep_alive_renews_the_lease_until_it_is_revoked(self) -> None:
        lease = int(self.run_program("kv", "lease", "grant", 60).stdout)
        pauses: list[float] = []

        async def pause(_clock: object, seconds: float) -> None:
            pauses.append(seconds)
            if len(pauses) == 2:
                await self.node.propose_with_index(encode(Revoke(lease)))

        with patch.object(_lease, "deferLater", pause):
            self.assertEqual(len(self.run_json("kv", "lease", "keep-alive", lease, exit_code=16)), 2)
        self.assertEqual(pauses, [20, 20])


class LockCommandTests(RemoteTestCase):
    """``tests/contrib/kv/processes/test_command_line.py`` has the tests in which a command runs."""

    application = APPLICATION

    def test_lock_rejects_invalid_arguments(self) -> None:
        for arguments in (
            ["a"],
            ["", "--", "true"],
            ["a", "--timeout", "nan", "--", "true"],
            ["a", "--ttl", 1, "--", "true"],
        ):
            self.run_program("kv", "lock", *arguments, exit_code=2)
        self.assertIn("put -- between", self.run_program("kv", "lock", "a", "curl", "--timeout", 5, exit_code=2).stderr)

    def test_lock_reports_an_unreachable_cluster_rather_than_a_busy_lock(self) -> None:
        self.simulate_time()
        self.cluster.down = {ONE}
        self.patch(_remote, "_TIMEOUT", 0.1)
        for timeout in (0, 0.05):
            self.run_program("kv", "lock", "a", "--timeout", timeout, "--", "true", exit_code=14)
