"""The rule of ``make lint`` that keeps private names of Twisted out of the product."""

import pytest
from twisted.trial.unittest import SynchronousTestCase
from twisted.web.http import HTTPChannel

from tests.project.private_names import private_names


class PrivateNameCheckerTests(SynchronousTestCase):
    def found(self, source: str) -> list[str]:
        return [name for _, name in private_names(source, {"HTTPChannel": HTTPChannel})]

    @pytest.mark.slow
    def test_checker_finds_every_kind_of_use_of_a_private_name(self) -> None:
        for source, name in (
            ("transport._aggregator.flush()", "_aggregator"),
            ("getattr(transport, '_tempDataBuffer', True)", "_tempDataBuffer"),
            ("getattr(aggregator, '_buffer')", "_buffer"),
            ("METHOD = '_protocolUpgradeForWebsockets'", "_protocolUpgradeForWebsockets"),
            ("class Ours(HTTPChannel):\n def _send100Continue(self): pass", "_send100Continue"),
            ("class Ours(HTTPChannel):\n def size(self): return len(self._buffer)", "_buffer"),
            ("class Ours(HTTPChannel):\n _optimisticEagerReadSize = 1", "_optimisticEagerReadSize"),
            ("class Ours(port.transport):\n def _closeSocket(self): pass", "_closeSocket"),
            ("from twisted.web._newclient import Request", "twisted.web._newclient.Request"),
            ("from twisted.web.http import _DataLoss", "twisted.web.http._DataLoss"),
            ("import klein._app", "klein._app"),
        ):
            self.assertEqual(self.found(source), [name])

    def test_private_names_defined_by_the_project_are_allowed(self) -> None:
        self.assertEqual(self.found("class Ours:\n def same(self, other): return self._buffer == other._buffer"), [])
        self.assertEqual(self.found("class Ours(HTTPChannel):\n def _count_bytes(self): pass"), [])
