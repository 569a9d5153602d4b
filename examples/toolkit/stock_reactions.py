"""Reactions to the stock. Run it with: zconsensus dev stock_reactions:application"""

import stock_v2
from stock_v2 import Add

import zlayer_consensus as zc


def show(change):
    if isinstance(change, zc.CommandApplied) and change.error is None:
        print(change.command.item, "in stock:", change.result)


async def subscribe(node):
    node.on_state_change(show)


async def restock(node, leadership):
    while True:
        await node.wait_until(lambda stock: stock.counts.get("apple", 0) < 5)
        await leadership.propose(Add("apple", 20))


application = stock_v2.application.replace(main=subscribe, while_leader=restock)
