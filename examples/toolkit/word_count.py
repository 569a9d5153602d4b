"""Counts words on a cluster of one node."""

from twisted.internet.task import react

import zlayer_consensus as zc


def apply(counts, word):
    counts[word] = counts.get(word, 0) + 1
    return counts[word]


async def main(reactor):
    node = zc.ConsensusNode(
        node_id=1,
        peer_address="127.0.0.1:7001",
        types=zc.declare_raft_types(request=str, response=int),
        log_store=zc.MemLogStore(1),
        state_machine=zc.MemStateMachine({}, apply),
        network=zc.HttpNetwork(reactor),
        clock=reactor,
    )
    await node.start()
    await node.bootstrap({1: node.peer_address})
    for word in ("apple", "pear", "apple"):
        print(word, await node.propose(word))
    await node.shutdown()


react(main)
