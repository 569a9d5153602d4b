"""A program that builds a node from its parts, as the toolkit's tutorial does, for :class:`._programs.Programs`."""

from __future__ import annotations

import sys
from typing import Any

from twisted.internet.defer import Deferred
from twisted.internet.task import react
from twisted.web.resource import Resource
from twisted.web.server import Site

import zlayer_consensus as zc
from zlayer_consensus.network import StreamNetwork, raft_site

from ._counter import counter, take_orders
from ._outstanding import split_setup


async def main(reactor: Any, setup: str, directory: str, address: str, *others: str) -> None:
    """Run the node until standard input ends.

    :param setup: ``http``, ``stream``, or ``packed`` for streams and a ``Batcher``; see :func:`split_setup`.
    """
    setup, new_command = split_setup(setup)
    is_packed = setup == "packed"
    application = counter(is_packed)

    addresses = sorted([address, *others])
    node_id = addresses.index(address) + 1
    node: zc.ConsensusNode[Any, Any] = zc.ConsensusNode(
        node_id=node_id,
        peer_address=address,
        application=application,
        log_store=zc.FileLogStore(directory, node_id, reactor=reactor),
        state_machine=zc.FileStateMachine(directory, application.make_machine(), reactor=reactor),
        network=zc.HttpNetwork(reactor) if setup == "http" else StreamNetwork(reactor),
        clock=reactor,
    )

    # The members do not authenticate each other, because those of PySyncObj do not either.
    site: Site
    if setup == "http":
        root = Resource()
        root.putChild(b"raft", zc.raft_service_resource(node, insecure=True))
        site = Site(root, parsePOSTFormSubmission=False)
    else:
        site = raft_site(node, reactor, insecure=True)

    host, port = address.split(":")
    reactor.listenTCP(int(port), site, interface=host)
    await node.start()

    await take_orders(Deferred.fromCoroutine(_join(node, addresses)), is_packed, new_command)


async def _join(node: zc.ConsensusNode[Any, Any], addresses: list[str]) -> zc.ConsensusNode[Any, Any]:
    await node.bootstrap(dict(enumerate(addresses, 1)))
    await node.wait.ready()
    return node


if __name__ == "__main__":
    react(main, sys.argv[1:])
