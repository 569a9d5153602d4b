"""The first part of the demo: a replicated class survives a killed leader, a bug, and an upgrade under load."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from typing import Final

from ...blocking import ApplicationClient
from ...errors import CallFailed
from . import _tickets_1, _tickets_2
from ._local_cluster import TIMEOUT, ClusterFailed, Node, leader_of, stop_processes, wait_for
from ._tickets_2 import Tickets

FIRST_VERSION: Final = f"{_tickets_1.__name__}:Tickets"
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


def _upgrade(nodes: list[Node]) -> None:
    for node in nodes:
        stop_processes([node.process])
        node.application = f"{_tickets_2.__name__}:Tickets"
        node.start()
        leader_of(nodes)
        print(f"  node {node.id} runs the new release", flush=True)
    wait_for("version 2", lambda: all(node.status().get("applied_version") == 2 for node in nodes))


def show_class(_directory: str, nodes: list[Node]) -> None:
    """Call the class of :data:`FIRST_VERSION`, kill its leader, meet its bug, and deploy the fix."""
    with ApplicationClient(Tickets, [node.client_address for node in nodes], timeout=TIMEOUT) as client:
        print(f"Calling the class in {_tickets_1.__file__}")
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
        print("Deploying version 2, which fixes it, to one node after the other, under load", flush=True)
        with _selling(client):
            _upgrade(nodes)
        client.propose(Tickets.close_account("nobody"))
        print('  the cluster works at version 2, and Tickets.close_account("nobody") succeeds')
