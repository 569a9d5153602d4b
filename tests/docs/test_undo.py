"""The program with which the page on undo proposes the later commands again."""

from __future__ import annotations

import io
import json
import subprocess
import sys
from typing import Any

from twisted.trial.unittest import SynchronousTestCase

from tests.kits.shell_blocks import examples


def applied(index: int, **fields: Any) -> str:
    return json.dumps({"index": index, "type": "command", "outcome": "applied", "name": "Add", **fields})


class ProgramTests(SynchronousTestCase):
    def test_program_proposes_nothing_after_a_command_without_a_body(self) -> None:
        """The later commands would find a state that lacks this one."""
        lines = [applied(5, body={"count": 1}), applied(6, no_body="it has no exact JSON"), applied(7, body={})]
        proposed: list[str] = []
        self.patch(sys, "stdin", io.StringIO("\n".join(lines)))
        self.patch(subprocess, "run", lambda _arguments, **options: proposed.append(options["input"]))

        stop = self.assertRaises(SystemExit, exec, dict(examples("undo"))["cat again.py\n"], {})
        self.assertEqual((proposed, stop.code), (['{"count": 1}'], "it has no exact JSON"))
