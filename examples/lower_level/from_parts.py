"""A cluster from its parts: two nodes in one process, which store in memory and call each other over HTTP."""

from dataclasses import dataclass

from twisted.internet.task import react
from twisted.web.resource import Resource
from twisted.web.server import Site

import zlayer_consensus as zc


@dataclass(frozen=True)
class Put:
    key: str
    value: str


TYPES = zc.declare_raft_types(request=Put, response=int)


def apply(state, command):
    """Run at every member, for each command, in the same order. Return the number of keys."""
    state[command.key] = command.value
    return len(state)


async def start_node(reactor, node_id):
    log_store = zc.MemLogStore(node_id)
    state_machine = zc.MemStateMachine({}, apply)
    # To keep the data in files, use these two lines instead:
    # log_store = zc.FileLogStore(f"data{node_id}", node_id, reactor=reactor)
    # state_machine = zc.FileStateMachine(f"data{node_id}", {}, apply, reactor=reactor)

    port = 7000 + node_id
    node = zc.ConsensusNode(
        node_id=node_id,
        peer_address=f"127.0.0.1:{port}",
        types=TYPES,
        log_store=log_store,
        state_machine=state_machine,
        network=zc.HttpNetwork(reactor),
        clock=reactor,
    )
    root = Resource()
    # Only this machine can reach the port. Real members need certificates or a token_file.
    root.putChild(b"raft", zc.raft_service_resource(node, insecure=True))
    reactor.listenTCP(port, Site(root), interface="127.0.0.1")
    await node.start()
    return node


async def main(reactor):
    first = await start_node(reactor, 1)
    second = await start_node(reactor, 2)

    await first.bootstrap()  # a cluster with one member, unless the node belongs to one already
    print("keys:", await first.propose(Put("greeting", "hello")))
    print("node 1 reads:", await first.read_state(lambda state: state["greeting"]))

    if 2 not in first.voter_ids:
        await first.add_voter(2, second.peer_address)
    print("voters:", sorted(first.voter_ids))
    print("node 2 reads:", await second.read_state(lambda state: state["greeting"]))

    await first.shutdown()
    await second.shutdown()


if __name__ == "__main__":
    react(main)
