"""Three nodes in one process, which call each other over HTTP."""

from stock import TYPES, Add, Stock, apply
from twisted.internet.defer import gatherResults
from twisted.internet.task import react
from twisted.web.resource import Resource
from twisted.web.server import Site

import zlayer_consensus as zc

MEMBERS = {1: "127.0.0.1:7001", 2: "127.0.0.1:7002", 3: "127.0.0.1:7003"}


async def start_node(reactor, n):
    node = zc.ConsensusNode(
        node_id=n,
        peer_address=MEMBERS[n],
        types=TYPES,
        log_store=zc.FileLogStore(f"data{n}", n, reactor=reactor),
        state_machine=zc.FileStateMachine(f"data{n}", Stock(), apply, reactor=reactor),
        network=zc.HttpNetwork(reactor, token_file="peers.token"),
        clock=reactor,
    )
    root = Resource()
    root.putChild(b"raft", zc.raft_service_resource(node, token_file="peers.token"))
    reactor.listenTCP(7000 + n, Site(root, parsePOSTFormSubmission=False), interface="127.0.0.1")
    await node.start()
    return node


async def main(reactor):
    first, second, third = [await start_node(reactor, n) for n in MEMBERS]
    await gatherResults([node.bootstrap(MEMBERS) for node in (first, second, third)])

    await first.propose(Add("apple", 3))
    await first.shutdown()
    await second.propose(Add("apple", -1))
    print(await third.read_state(lambda stock: stock.counts["apple"]), "apples")
    await second.shutdown()
    await third.shutdown()


react(main)
