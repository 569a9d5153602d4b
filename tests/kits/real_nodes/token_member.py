"""A member that authenticates with ``peers.token``."""

import json
import sys
from dataclasses import dataclass

import zlayer_consensus as zc


@dataclass(frozen=True)
class Append(zc.Command[int]):
    item: str


@dataclass(frozen=True)
class Items(zc.Query[list[str]]):
    pass


def apply(items, command):
    items.append(command.item)
    return len(items)


application = zc.Application(
    lambda: zc.FunctionStateMachine([], apply),
    name="items",
    types=zc.declare_raft_types(Append, client_commands=Append, client_queries=Items),
    query=lambda items, _query: list(items),
)


def main():
    from twisted.internet import reactor
    from twisted.logger import globalLogBeginner, textFileLogObserver

    from zlayer_consensus.network import StreamNetwork, raft_site

    node_id, members, join = json.loads(sys.argv[1])
    globalLogBeginner.beginLoggingTo([textFileLogObserver(sys.stdout)], redirectStandardIO=False)
    consensus = zc.node_service(
        node_id,
        [zc.InitialMember(*each) for each in members],
        f"data{node_id}",
        application,
        reactor=reactor,
        join=join,
        transport=lambda reactor: StreamNetwork(reactor, token_file="peers.token"),
        exit_on_failure=True,
    )

    [address] = [peer for number, peer, _ in members if number == node_id]
    site = raft_site(consensus.node, reactor, token_file="peers.token")
    reactor.listenTCP(int(address.rpartition(":")[2]), site, interface="127.0.0.1")
    reactor.addSystemEventTrigger("before", "shutdown", consensus.stopService)
    reactor.callWhenRunning(consensus.startService)
    reactor.run()
