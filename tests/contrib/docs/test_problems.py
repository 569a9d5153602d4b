"""The reference of contrib lists the problems of classes and of the store."""

from __future__ import annotations

from twisted.trial.unittest import SynchronousTestCase

from tests import DOCS
from tests.kits.documented_problems import ONLY_FOR_CONTRIB, declared, documented
from zlayer_consensus.contrib.kv import _reports
from zlayer_consensus.contrib.replicated._node import _problems as class_problems
from zlayer_consensus.node._base import _problems


class ProblemTests(SynchronousTestCase):
    def test_every_problem_of_the_store_is_listed_with_its_exit_code(self) -> None:
        self.assertEqual(documented(DOCS / "contrib" / "store-operation.rst"), declared(_reports))

    def test_every_problem_of_a_class_is_listed_with_its_exit_code(self) -> None:
        of_the_node = declared(_problems)
        expected = declared(class_problems) | {name: of_the_node[name] for name in ONLY_FOR_CONTRIB}
        self.assertEqual(documented(DOCS / "contrib" / "class-operation.rst"), expected)
