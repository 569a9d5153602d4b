"""``zconsensus restore`` with a backup of the store."""

from __future__ import annotations

import pytest

from tests import ROOT
from tests.kits.cli import CliTestCase
from zlayer_consensus.daemon._config._parser import load_config

BACKUP = ROOT / "tests" / "contrib" / "released" / "0.9.0" / "kv" / "state.backup"


@pytest.mark.slow
class RestoreTests(CliTestCase):
    def test_restored_nodes_name_the_store_whether_or_not_the_option_does(self) -> None:
        for name, options in (("recognized", ()), ("named", ("--application", "kv"))):
            self.run_program("restore", BACKUP, "--out", self.root / name, "--node", "a", "--yes", *options)
            self.assertEqual(load_config(str(self.root / name / "a" / "node.toml"), {}).application, "kv")
