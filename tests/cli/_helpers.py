"""What the tests of ``check``, ``restore --application`` and ``--check`` share."""

from __future__ import annotations

import io
import sys
from contextlib import redirect_stdout
from pathlib import Path
from unittest.mock import patch

from click.testing import Result

from tests.kits.simulated_nodes.real_files import LibraryTestCase, release
from zlayer_consensus.daemon.service import Options


class CheckTestCase(LibraryTestCase):
    def check_node(self, name: str, raft: str = "", *options: str) -> tuple[object, str]:
        """Run ``--check`` on the data of node 1; return its exit code and its output."""
        path = self.root / "node.toml"
        path.write_text(
            f'[node]\nid = 1\ndata_dir = "node-1"\napplication = "{name if ":" in name else release(name)}"\n'
            '[listen]\npeer = "tcp:7001:interface=127.0.0.1"\nclient = "tcp:8001:interface=127.0.0.1"\n'
            f'[cluster]\nmembers = [{{ id = 1, peer = "127.0.0.1:7001", client = "127.0.0.1:8001" }}]\n[raft]\n{raft}\n'
        )
        arguments = ["--config", str(path), "--check", *options]
        with redirect_stdout(io.StringIO()) as output, patch.object(sys, "__stderr__", output):
            ended = self.assertRaises(SystemExit, Options().parseOptions, arguments)
        return ended.code, output.getvalue()

    def restore(self, backup: Path, name: str, *options: object, exit_code: int = 0) -> Result:
        arguments = ("--out", self.root / "new", "--member", "1=a:1,a:2", "--yes", "--application", release(name))
        return self.run_program("restore", backup, *arguments, *options, exit_code=exit_code)
