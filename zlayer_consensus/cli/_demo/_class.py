"""The first part of the demo: a replicated class survives a killed leader, a bug, and a deploy under load."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from ...blocking import ApplicationClient
from ...errors import CallFailed
from . import _tickets
from ._local_cluster import TIMEOUT, ClusterFailed, Node, leader_of, stop_processes, wait_for
from ._tickets import Tickets

APPLICATION: Final = f"{_tickets.__name__}:Tickets"
_BUG, _FIX = "self.sold.pop(customer)", "self.sold.pop(customer, 0)"
_CUSTOMERS: Final = ("anna", "bert", "carl", "dora")


@contextmanager
def _selling(client: ApplicationClient[Tickets]) -> Iterator[None]:
    """Sell tickets in several threads during the block, and check that each number was given out exactly once."""
    first, ended = client.query(Tickets.count()) + 1, threading.Event()

    def buy(customer: str) -> list[int]:
        numbers = []
        while not ended.wait(0.002):
            numbers.append(client.propose(Tickets.sell(customer)))
        return numbers

    with ThreadPoolExecutor(len(_CUSTOMERS)) as pool:
        results = pool.map(buy, _CUSTOMERS)
        try:
            wait_for("the first tickets", lambda: client.query(Tickets.count()) > first + 50)
            yield
        finally:
            ended.set()
    numbers = sorted(number for each in results for number in each)
    if numbers != list(range(first, client.query(Tickets.count()) + 1)):
        raise ClusterFailed("a ticket was lost, or sold twice")
    print(f"  meanwhile, {len(numbers)} tickets were sold: no call failed, and none was lost or applied twice")


def _meet_the_bug(client: ApplicationClient[Tickets]) -> None:
    print('Calling a method that has a bug: Tickets.close_account("nobody")')
    try:
        client.propose(Tickets.close_account("nobody"))
    except CallFailed as error:
        print(f"  CallFailed: {error}")
    else:
        raise ClusterFailed("the bug has not shown")
    print(f"  the cluster goes on; the next ticket is number {client.propose(Tickets.sell('anna'))}")


def _deploy_the_fix(nodes: list[Node]) -> None:
    edited = Path(_tickets.__file__).read_text("utf-8").replace(_BUG, _FIX)
    for node in nodes:
        node.log.with_name("tickets.py").write_text(edited, "utf-8")  # a node imports from its own folder
        node.application = "tickets:Tickets"
        stop_processes([node.process])
        node.start()
        leader_of(nodes)
        print(f"  node {node.id} runs the edited class", flush=True)


def show_class(_directory: str, nodes: list[Node]) -> None:
    """Call the class of :data:`APPLICATION`, kill its leader, meet its bug, and deploy the fix."""
    with ApplicationClient(Tickets, [node.client_address for node in nodes], timeout=TIMEOUT) as client:
        print(f"Calling the class in {_tickets.__file__}")
        for customer in _CUSTOMERS[:2]:
            print(f'  client.propose(Tickets.sell("{customer}")) returns', client.propose(Tickets.sell(customer)))
        print("Killing the leader under load", flush=True)
        with _selling(client):
            killed = leader_of(nodes)
            killed.process.kill()
            killed.process.wait()
            killed.start()
            print(f"  killed node {killed.id} with SIGKILL, and started it again; node {leader_of(nodes).id} leads")
        _meet_the_bug(client)
        print(f"Changing {_BUG} to {_FIX}")
        print("Restarting one node after the other, under load", flush=True)
        with _selling(client):
            _deploy_the_fix(nodes)
        client.propose(Tickets.close_account("nobody"))
        print('  Tickets.close_account("nobody") now succeeds')
