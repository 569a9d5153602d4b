"""The commands for classes, against a server that is not a node."""

from __future__ import annotations

import pytest

from tests.kits.web.remote import RemoteTestCase
from zlayer_consensus.errors import ExitCode


class BrokenServerTests(RemoteTestCase):
    @pytest.mark.slow
    def test_commands_report_an_unavailable_cluster_if_a_response_is_not_that_of_a_node(self) -> None:
        self.give_up_soon()
        ragged = b'{"columns": ["a"], "rows": [[]], "more": false, "changed": 0, "groups": [{}]}'
        self.cluster.replace_responses(200, ragged)
        for arguments in (
            ["replicated", "fields"],
            ["replicated", "fields", "a"],
            ["replicated", "sql", "SELECT 1"],
            ["replicated", "timers"],
            ["replicated", "timers", "--run", "a"],
        ):
            self.assertEqual(self.run_program(*arguments, exit_code=ExitCode.UNAVAILABLE).stdout, "")
