"""A test of the views in shop.py, for pytest. A client of the test cluster takes the place of the node."""

import asyncio

import shop

from zlayer_consensus.testing import Cluster


def test_order_is_paid_after_the_leader_has_crashed():
    async def buy():
        with Cluster(shop.Shop) as cluster:
            shop.app.state.node = cluster.aio_client()
            await shop.restock("lamp", 1)
            number = await shop.reserve(shop.Order(item="lamp", address="1 High Street"))
            cluster.crash(cluster.wait_for_leader())
            await shop.pay(number)
            return await shop.order(number)

    assert asyncio.run(buy()).paid
