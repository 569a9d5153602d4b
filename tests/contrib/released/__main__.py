"""Writes the test data of this version: ``python -m tests.contrib.released``. Run it once for each version."""

from __future__ import annotations

from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from twisted.internet.defer import CancelledError, gatherResults
from twisted.internet.task import deferLater, react
from twisted.internet.threads import deferToThread

from tests.kits.network.relay import Relay
from tests.kits.real_nodes.own_user import OPEN_TO_PEERS
from tests.kits.recordings.cases import unpack
from tests.kits.recordings.isolated import isolated
from tests.kits.recordings.recorder import CONFIG, new_release, pack, write_case, write_members, write_requests
from tests.kits.recordings.requests import ADMINISTRATION, Requests
from tests.kits.system import free_ports
from zlayer_consensus import Application, InitialMember, node_service
from zlayer_consensus.contrib import kv
from zlayer_consensus.network._endpoints import ENDPOINTS

from ._cases import CASES, RELEASES, STOPPED, Add, LaterShelves, Shelves


async def _watch(client: kv.KeyValueClient, start_revision: int) -> None:
    async with client.watch("", prefix=True, start_revision=start_revision, prev_kv=True) as watch:
        await watch.read()


_REQUESTS: Requests = {
    "get": lambda client: client.get("a", stale=True),
    "get a compacted revision": lambda client: client.get("a", revision=1),
    "keep a lease alive": lambda client: client.execute(kv.KeepAlive(7)),
    "leases": lambda client: client.leases(),
    "watch": lambda client: _watch(client, 4),
    "watch a compacted revision": lambda client: _watch(client, 1),
}


async def _write_deploy(reactor: Any, out: Path, work: Path) -> Relay:
    """Deploy a later release at the only voter, so that a learner forwards a query. Return the relay to the voter."""
    ports = free_ports(2)
    relay = Relay(reactor, f"127.0.0.1:{ports[0]}", record=True)
    addresses = {1: relay.address, 2: f"127.0.0.1:{ports[1]}"}

    def start(node_id: int, release: type[Shelves]) -> Any:
        service = node_service(
            node_id,
            [InitialMember(node_id, addresses[node_id])],
            work / f"node-{node_id}",
            Application(release),
            reactor=reactor,
            config=CONFIG,
            join=() if node_id == 1 else [relay.address],
            listen={"peer": f"tcp:{ports[node_id - 1]}:interface=127.0.0.1"},
            tls=OPEN_TO_PEERS,
        )
        service.startService()
        return service

    voter, learner = start(1, Shelves), start(2, Shelves)
    await voter.node.wait.ready(timeout=60)
    await voter.node.add_learner(2, addresses[2])
    await voter.node.propose(Shelves.add("nut", 2))
    await voter.stopService()
    voter = start(1, LaterShelves)
    await voter.node.wait.ready(timeout=60)
    await voter.node.propose(LaterShelves.order(Add("nut", 3)))
    await voter.node.snapshot()
    await voter.node.propose(LaterShelves.order(Add("nut", 5)))
    await learner.node.query(Shelves.counts())
    await deferLater(reactor, 2)
    pack(work / "node-1", out / "deploy")

    # Once the leader knows that a command is slow, it reports the outcomes of more urgent ones early.
    await learner.node.propose(Shelves.rest())
    await gatherResults([learner.node.propose(Shelves.add("nut"), timeout=1.5), learner.node.propose(Shelves.rest())])
    abandoned = learner.node.query(Shelves.ponder())
    await deferLater(reactor, 0.5, abandoned.addErrback(lambda failure: failure.trap(CancelledError)).cancel)
    await deferLater(reactor, 2)
    await gatherResults([voter.stopService(), learner.stopService()])
    await relay.close()
    return relay


def _write_orderly_stop(out: Path) -> None:
    """Start a node on the recorded database with FTS5, and record the directory that its stop leaves. This blocks."""
    case = CASES["search"]
    with TemporaryDirectory() as work:
        directory = unpack(out / "search", Path(work))
        with isolated(case.application, directory) as address:
            case.contents_at(address)  # waits for the node
        if not (directory / "work" / "kept").exists():
            raise RuntimeError("the node has not kept its database at its stop")
        pack(directory, out / STOPPED)


async def main(reactor: Any) -> None:
    """Write the data, unless this version has some."""
    relays = {}
    with new_release(RELEASES) as out:
        for name, case in CASES.items():
            with TemporaryDirectory() as work:
                relays[name] = await write_case(reactor, name, case, out, Path(work))
        await deferToThread(_write_orderly_stop, out)
        await write_requests(reactor, "kv", CASES["kv"], _REQUESTS | ADMINISTRATION, out)
        with TemporaryDirectory() as work:
            deploy = await _write_deploy(reactor, out, Path(work))
        write_members([*relays["kv"], deploy], ENDPOINTS, out)


if __name__ == "__main__":
    react(main)
