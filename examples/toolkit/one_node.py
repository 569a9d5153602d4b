"""A cluster of one node."""

from stock import TYPES, Add, Stock, apply
from twisted.internet.task import react

import zlayer_consensus as zc


async def main(reactor):
    node = zc.ConsensusNode(
        node_id=1,
        peer_address="127.0.0.1:7001",
        types=TYPES,
        log_store=zc.MemLogStore(1),
        state_machine=zc.MemStateMachine(Stock(), apply),
        network=zc.HttpNetwork(reactor),
        clock=reactor,
    )
    await node.start()
    await node.bootstrap({1: node.peer_address})
    await node.propose(Add("apple", 3))
    print(await node.read_state(lambda stock: stock.counts["apple"]), "apples")
    await node.shutdown()


react(main)
