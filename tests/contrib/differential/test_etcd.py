"""A short run against the etcd that is installed."""

import tempfile

import pytest
from twisted.trial.unittest import SkipTest, SynchronousTestCase

from tests.kits.real_nodes.clusters import Etcd

from ._comparison import comparison


@pytest.mark.slow
class DifferentialTests(SynchronousTestCase):
    def test_random_json_requests_get_the_same_responses_as_from_etcd(self) -> None:
        self.compare(grpc=False)

    def test_random_grpc_requests_get_the_same_responses_as_from_etcd(self) -> None:
        self.compare(grpc=True)

    def compare(self, grpc: bool) -> None:
        if missing := Etcd.missing():
            raise SkipTest(missing)
        with tempfile.TemporaryDirectory() as home, comparison(home, seed=1, grpc=grpc) as run:
            self.assertIsNone(next(run.run(1500), None))
        refusals = {"kv/txn 3", "kv/txn 5", "kv/txn 11", "lease/grant 9", "watch compacted", "watch refused"}
        self.assertEqual(refusals - {outcome.partition(":")[0] for outcome in run.outcomes}, set())
        self.assertGreater(run.outcomes["events"], 500)
