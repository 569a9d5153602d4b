"""Files as editors save them, and paths and prefixes with awkward characters."""

from __future__ import annotations

import json
import os
import shlex
import tomllib
from pathlib import Path
from unittest.mock import patch

from tests.kits.cli import CliTestCase
from tests.kits.system import free_ports
from zlayer_consensus.cli._cluster._doctor_node import load_node
from zlayer_consensus.cli._finding import Finding
from zlayer_consensus.client._settings import _token
from zlayer_consensus.daemon import load_config
from zlayer_consensus.errors import ConfigError

APPLICATION = ("--application", "stock:application")


def save_as(path: Path, encoding: str) -> None:
    """Save a file again as an editor on Windows does."""
    path.write_bytes(path.read_text(encoding="utf-8-sig").replace("\n", "\r\n").encode(encoding))


class EncodingTests(CliTestCase):
    FILES = ("node.toml", "tokens/shop", "certificate.pem", "key.pem", "authority.pem", "crl.pem")

    def setUp(self) -> None:
        super().setUp()
        self.run_program("init", self.root, "a", "--token", "shop", *APPLICATION)
        self.config = str(self.root / "a" / "node.toml")
        self.token_file = self.root / "tokens" / "shop"
        self.token = self.token_file.read_text().strip()

    def test_files_of_a_node_may_have_a_byte_order_mark(self) -> None:
        for name in self.FILES:
            save_as(self.root / "a" / name, "utf-8-sig")
        self.assertEqual(load_config(self.config, {}).name, "a")

    def test_file_of_a_node_in_utf_16_is_refused_with_its_name(self) -> None:
        for name in self.FILES:
            path = self.root / "a" / name
            original = path.read_bytes()
            save_as(path, "utf-16")
            message = str(self.assertRaises(ConfigError, load_config, self.config, {}))
            self.assertIn("is not UTF-8", message)
            self.assertIn(name, message)
            path.write_bytes(original)

    def test_token_of_a_client_may_have_a_byte_order_mark(self) -> None:
        save_as(self.token_file, "utf-8-sig")
        with patch.dict(os.environ, ZCONSENSUS_TOKEN=f"\ufeff{self.token}\r\n"):
            for source in (str(self.token_file), "env:ZCONSENSUS_TOKEN", None):
                self.assertEqual(_token(source), self.token)

    def test_token_of_a_client_in_utf_16_is_refused_with_its_name(self) -> None:
        save_as(self.token_file, "utf-16")
        found = self.run_program("status", "--config", self.config, "--token-file", self.token_file, exit_code=2)
        self.assertIn(f"{self.token_file} is not UTF-8", found.stderr)

    def test_init_reads_the_files_of_a_cluster_by_the_same_rule(self) -> None:
        join = ("init", self.root, "b", "--join", "127.0.0.1:7001")
        paths = [Path(self.config), *(each for each in self.root.iterdir() if each.is_file())]
        paths = [each for each in paths if each.suffix != ".pem"]
        for path in paths:
            original = path.read_bytes()
            save_as(path, "utf-16")
            self.assertIn(f"{path} is not UTF-8", self.run_program(*join, exit_code=2).stderr)
            path.write_bytes(original)
            save_as(path, "utf-8-sig")

        self.run_program(*join)
        config = load_config(str(self.root / "b" / "node.toml"), {})
        self.assertEqual((config.node_id, config.application), (2, "stock:application"))


class AwkwardTextTests(CliTestCase):
    def test_init_writes_any_prefix_as_valid_toml(self) -> None:
        prefix = '\U00020bb7/"\\\u2028\x85é'
        self.run_program("init", self.root, "a", "--token", f"shop:read={prefix}", *APPLICATION)
        written = tomllib.loads((self.root / "a" / "node.toml").read_text(encoding="utf-8"))
        self.assertEqual(written["clients"]["shop"]["read"], [prefix])

    def test_init_refuses_a_prefix_that_is_not_text(self) -> None:
        found = self.run_program("init", self.root, "a", "--token", "shop:read=\udcff", *APPLICATION, exit_code=2)
        self.assertIn("%XX", found.stderr)

    def test_commands_of_doctor_quote_their_paths(self) -> None:
        folder = self.root / "my $cluster" / "a"
        peer, client = free_ports(2)
        self.run_program("init", folder.parent, "a", "--peer-port", peer, "--client-port", client, *APPLICATION)
        config = folder / "node.toml"

        def remedy() -> str:
            finding = load_node(str(config))
            assert isinstance(finding, Finding)
            return finding.remedy

        (folder / "data").mkdir(0o700)
        (folder / "data").chmod(0o777)
        self.assertIn(f"chmod 700 {shlex.quote(str(folder / 'data'))}", remedy())

        (folder / "data").chmod(0o700)
        with patch("zlayer_consensus.cli._cluster._doctor_node._write_time", return_value=0.001):
            lines = self.run_program("doctor", "--config", config, "--json").stdout.splitlines()
        [stopped] = [each for each in map(json.loads, lines) if each.get("problem") == "is not running"]
        self.assertIn(f"--config {shlex.quote(str(config))}", stopped["remedy"])
        self.assertIn(f"replay {shlex.quote(str(folder / 'data'))}", stopped["consequence"])

        config.write_text("=")
        self.assertIn(f"--config {shlex.quote(str(config))} --check", remedy())

    def test_control_characters_of_a_path_are_escaped(self) -> None:
        for command, *arguments in (("certs", "node=127.0.0.1"), ("init", "node", *APPLICATION)):
            printed = self.run_program(command, self.root / f"{command}\x07", *arguments).stdout
            self.assertIn(f"{command}\\x07", printed)
            self.assertNotIn("\x07", printed)

    def test_control_characters_in_a_usage_error_are_escaped(self) -> None:
        directory = self.root / "a\x07b"
        self.run_program("init", directory, "node", *APPLICATION)
        for arguments in (
            ("init", directory, "node", *APPLICATION),
            ("backup", "--directory", directory, directory / "inside.backup"),
        ):
            printed = self.run_program(*arguments, exit_code=2).stderr
            self.assertIn("a\\x07b", printed)
            self.assertNotIn("\x07", printed)
