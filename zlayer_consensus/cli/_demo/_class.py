"""The first part of the demo: a replicated class survives a bug, killed leaders, a deploy and its rollback."""

from __future__ import annotations

import socket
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


def _kill_the_leader(nodes: list[Node]) -> None:
    killed = leader_of(nodes)
    killed.process.kill()
    killed.process.wait()
    killed.start()
    print(f"  killed node {killed.id} with SIGKILL, and started it again; node {leader_of(nodes).id} leads", flush=True)


def _meet_the_bug(client: ApplicationClient[Tickets]) -> None:
    before = client.query(Tickets.closed_accounts())
    try:
        client.propose(Tickets.close_account("nobody"))
    except CallFailed as error:
        print(f'  Tickets.close_account("nobody") raises CallFailed: {error}')
    else:
        raise ClusterFailed("the bug has not shown")
    if client.query(Tickets.closed_accounts()) != before:
        raise ClusterFailed("the call that failed has changed the state")
    print(f"  what it had written is undone, and the next ticket is number {client.propose(Tickets.sell('anna'))}")


@contextmanager
def _next_job(printer: socket.socket) -> Iterator[tuple[socket.socket, str]]:
    """Wait until the task connects to the printer, and yield its connection and its id."""
    try:
        connection, _ = printer.accept()
    except TimeoutError:
        raise ClusterFailed("the task has not run") from None
    with connection, connection.makefile() as request:
        yield connection, request.readline().strip()


def _interrupt_a_task(client: ApplicationClient[Tickets], nodes: list[Node]) -> None:
    with socket.create_server(("127.0.0.1", 0)) as printer:
        printer.settimeout(TIMEOUT)
        client.propose(Tickets.order_receipt(printer.getsockname()[1]))
        with _next_job(printer) as (_, first):
            print(f"  the task {first} waits for the printer's response")
            _kill_the_leader(nodes)
        with _next_job(printer) as (connection, second):
            print(f"  the task {second} runs again, and the printer responds")
            connection.sendall(b"receipt 1")
    if first != second or client.wait_until(Tickets.receipts(), timeout=TIMEOUT) != ["receipt 1"]:
        raise ClusterFailed("the task has changed its id, or its result was not stored once")
    print("  its result is stored, once")


def _deploy(client: ApplicationClient[Tickets], nodes: list[Node], application: str) -> None:
    with _selling(client):
        for node in nodes:
            node.application = application
            stop_processes([node.process])
            node.start()
            leader_of(nodes)
            print(f"  restarted node {node.id}", flush=True)


def show_class(_directory: str, nodes: list[Node]) -> None:
    """Call the class of :data:`APPLICATION`, meet its bug, kill its leaders, deploy the fix, and roll that back."""
    with ApplicationClient(Tickets, [node.client_address for node in nodes], timeout=TIMEOUT) as client:
        print(f"Calling the class in {_tickets.__file__}")
        for customer in _CUSTOMERS[:2]:
            print(f'  client.propose(Tickets.sell("{customer}")) returns', client.propose(Tickets.sell(customer)))
        print("Calling a method that has a bug")
        _meet_the_bug(client)
        print("Killing the leader in the middle of a task, under load", flush=True)
        with _selling(client):
            _interrupt_a_task(client, nodes)

        print(f"Deploying the fix, {_FIX}, under load", flush=True)
        edited = Path(_tickets.__file__).read_text("utf-8").replace(_BUG, _FIX)
        for node in nodes:
            node.log.with_name("tickets.py").write_text(edited, "utf-8")  # a node imports from its own folder
        _deploy(client, nodes, "tickets:Tickets")
        client.propose(Tickets.close_account("nobody"))
        print('  Tickets.close_account("nobody") now succeeds')

        print("Rolling back, under load", flush=True)
        _deploy(client, nodes, APPLICATION)
        _meet_the_bug(client)
