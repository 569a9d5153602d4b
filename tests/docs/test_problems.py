"""The reference lists the problems of the toolkit."""

from __future__ import annotations

from twisted.trial.unittest import SynchronousTestCase

from tests import DOCS
from tests.kits.documented_problems import ONLY_FOR_CONTRIB, declared, documented
from zlayer_consensus.daemon import _backups
from zlayer_consensus.daemon._api._monitoring import _status
from zlayer_consensus.node._base import _problems


class ProblemTests(SynchronousTestCase):
    def test_documentation_lists_every_problem_kind_with_its_exit_code(self) -> None:
        kinds = declared(_problems, _status, _backups)
        expected = {name: code for name, code in kinds.items() if name not in ONLY_FOR_CONTRIB}
        self.assertEqual(documented(DOCS / "reference" / "problems.rst"), expected)
