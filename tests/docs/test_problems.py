"""The reference lists the problems of the toolkit and of the applications."""

from __future__ import annotations

import re

from twisted.trial.unittest import SynchronousTestCase

from tests import DOCS
from zlayer_consensus.contrib.kv import _reports
from zlayer_consensus.contrib.replicated._node import _problems as class_problems
from zlayer_consensus.daemon import _backups
from zlayer_consensus.daemon._api._monitoring import _status
from zlayer_consensus.node._base import _problems

PROBLEMS_PAGE = DOCS / "reference" / "problems.rst"


class ProblemTests(SynchronousTestCase):
    def test_documentation_lists_every_problem_kind_with_its_exit_code(self) -> None:
        modules = (_problems, class_problems, _status, _backups, _reports)
        values = (value for module in modules for value in vars(module).values())
        kinds = {each.name: int(each.exit_code) for each in values if isinstance(each, _problems.ProblemKind)}
        rows = re.findall(r"   \* - ``(\w+)``\n     - (\d+)\n", PROBLEMS_PAGE.read_text(encoding="utf-8"))
        self.assertEqual({name: int(code) for name, code in rows}, kinds)
