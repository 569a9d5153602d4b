"""Tests that need no reactor. Run them with: python -m twisted.trial test_stock, or: python -m pytest test_stock.py"""

from stock import Add, application
from stock_pages import pages
from treq.testing import StubTreq
from twisted.trial.unittest import SynchronousTestCase

from zlayer_consensus.testing import Cluster


class StockTests(SynchronousTestCase):
    def setUp(self):
        self.cluster = self.enterContext(Cluster(application))

    def test_stock_survives_a_crash_of_the_leader(self):
        self.cluster.propose(Add("apple", 3))
        self.cluster.crash(self.cluster.wait_for_leader())
        self.assertEqual(self.cluster.propose(Add("apple", -1)), 2)

    def test_coroutine_can_use_a_node_and_a_client(self):
        async def restock(node, client):
            await client.propose(Add("apple", 3))
            return await node.read_state(lambda stock: stock.counts["apple"])

        self.assertEqual(self.cluster.wait(restock(self.cluster.node(2), self.cluster.twisted_client())), 3)

    def test_page_refuses_to_sell_what_is_not_in_stock(self):
        treq = StubTreq(self.cluster.resource(pages, 2))
        posting = treq.post("http://shop/apple/-1")
        self.cluster.advance(1)
        treq.flush()
        self.assertEqual(self.successResultOf(posting).code, 409)
