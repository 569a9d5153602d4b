"""A program that builds a node from its parts, as the toolkit's tutorial does, for :class:`._programs.Programs`."""

from __future__ import annotations

import json
import sys
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from twisted.internet.defer import Deferred
from twisted.internet.task import react
from twisted.internet.threads import deferToThread
from twisted.python.failure import Failure
from twisted.web.resource import Resource
from twisted.web.server import Site

import zlayer_consensus as zc
from zlayer_consensus.network import StreamNetwork, raft_site

from ._outstanding import MAX_ITEMS, Outstanding, split_setup


@dataclass(frozen=True)
class Add:
    command: bytes


def apply(total: dict[str, int], add: Add) -> int:
    """Count commands, as the class for PySyncObj does."""
    total["count"] += 1
    total["length"] += len(add.command)
    return total["count"]


@dataclass(frozen=True)
class AddMany:
    items: list[Add]


def apply_many(total: dict[str, int], command: AddMany) -> list[int]:
    """Count each item of a packed command."""
    return [apply(total, each) for each in command.items]


async def main(reactor: Any, setup: str, directory: str, address: str, *others: str) -> None:
    """Run the node until standard input ends.

    :param setup: ``http``, ``stream``, or ``packed`` for streams and a ``Batcher``; see :func:`split_setup`.
    """
    setup, new_command = split_setup(setup)

    types: zc.RaftTypes[Any, Any]
    function: Callable[..., Any]
    if setup == "packed":
        types = zc.declare_raft_types(AddMany, list[int])
        function = apply_many
    else:
        types = zc.declare_raft_types(Add, int)
        function = apply

    addresses = sorted([address, *others])
    node_id = addresses.index(address) + 1
    node = zc.ConsensusNode(
        node_id=node_id,
        peer_address=address,
        types=types,
        log_store=zc.FileLogStore(directory, node_id, reactor=reactor),
        state_machine=zc.FileStateMachine(directory, {"count": 0, "length": 0}, function, reactor=reactor),
        network=zc.HttpNetwork(reactor) if setup == "http" else StreamNetwork(reactor),
        clock=reactor,
    )

    add: Callable[[Add], Deferred[int]]
    if setup == "packed":
        add = zc.Batcher(lambda items: node.propose(AddMany(items)), clock=reactor, max_items=MAX_ITEMS)
    else:
        add = node.propose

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

    # This is not awaited, because the other members are started only after this one has responded.
    joining = Deferred.fromCoroutine(_join(node, addresses)).addErrback(Failure.printTraceback, sys.stderr)

    while line := await deferToThread(sys.stdin.readline):
        request = json.loads(line)
        response: object
        if request:
            response = await _propose(add, new_command, *request)
        elif not joining.called:
            response = "starting"
        else:
            response = "leader" if node.is_leader else "follower"
        print(json.dumps(response), flush=True)


async def _join(node: zc.ConsensusNode[Any, Any], addresses: list[str]) -> None:
    await node.bootstrap(dict(enumerate(addresses, 1)))
    await node.wait.ready()


def _propose(
    add: Callable[[Add], Deferred[int]], new_command: Callable[[], bytes], count: int, seconds: float
) -> Deferred[dict[str, float]]:
    """Keep ``count`` writes in flight; fires with the summary, or with the first failure."""
    done: Deferred[dict[str, float]] = Deferred()

    def propose(applied: Callable[[], None]) -> None:
        _ = add(Add(new_command())).addCallbacks(lambda _: applied(), done.errback)

    Outstanding(propose, count, seconds, done.callback)
    return done


if __name__ == "__main__":
    react(main, sys.argv[1:])
