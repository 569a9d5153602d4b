"""The problems of the components around a node."""

from __future__ import annotations

import re
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from twisted.trial.unittest import SynchronousTestCase

from tests.kits.fake_node import FakeNode
from zlayer_consensus.daemon import _backups
from zlayer_consensus.daemon.api import _status
from zlayer_consensus.daemon.api._components import Components
from zlayer_consensus.kv import KeyValueMachine, KeyValueService
from zlayer_consensus.node import _problems
from zlayer_consensus.status import Problem, Status

TROUBLESHOOTING = Path(__file__).absolute().parents[3] / "docs" / "troubleshooting.rst"


def problems(role: str = "leader", machine: Any = None, **components: Any) -> list[Problem]:
    status = Status(node_id=1, name="anna", role=role)
    return [each.problem() for each in _status.find_problems(machine, Components(**components), status)]


class ProblemTests(SynchronousTestCase):
    def test_full_store_is_an_error_only_at_the_leader(self) -> None:
        self.patch(KeyValueMachine, "memory_bytes", 900)
        node = FakeNode()
        for role, quota, expected in (
            ("leader", 2000, []),
            ("leader", 1000, [("quota_near", "warning")]),
            ("follower", 900, [("quota_near", "warning")]),
            ("leader", 900, [("quota_reached", "error")]),
        ):
            found = problems(role, node.machine, store=KeyValueService(node), quota_bytes=quota)
            self.assertEqual([(each.kind, each.severity) for each in found], expected)

    def test_certificate_is_a_warning_before_it_expires_and_an_error_after(self) -> None:
        self.assertEqual(problems(certificates={"peer": SimpleNamespace(warning="", valid=True)}), [])
        for valid, severity in ((True, "warning"), (False, "error")):
            [found] = problems(certificates={"peer": SimpleNamespace(warning="It expires", valid=valid)})
            self.assertEqual((found.severity, found.subject), (severity, "peer"))
            self.assertIn("[tls.peer]. It expires", found.text)
            self.assertIn("zconsensus certs DIRECTORY anna", found.remedy)

    def test_connections_near_their_limit_are_a_warning(self) -> None:
        for connections, expected in ((80, []), (81, ["has 81 of 100 possible client connections"])):
            site = SimpleNamespace(connections=connections, limits=SimpleNamespace(connections=100))
            self.assertEqual([each.text for each in problems(site=site)], expected)

    def test_documentation_lists_every_kind_with_its_exit_code(self) -> None:
        values = (value for module in (_problems, _status, _backups) for value in vars(module).values())
        kinds = {each.name: int(each.exit_code) for each in values if isinstance(each, _problems.ProblemKind)}
        rows = re.findall(r"   \* - ``(\w+)``\n     - (\d+)\n", TROUBLESHOOTING.read_text(encoding="utf-8"))
        self.assertEqual({name: int(code) for name, code in rows}, kinds)
