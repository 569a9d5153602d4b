"""Releases of a small application, of both kinds, on real processes. Each member has a web program of its release."""

from __future__ import annotations

import http.client
import json
import signal
import site
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from itertools import count
from pathlib import Path
from typing import Any

from tests.kits.real_nodes.forked_cluster import ForkedNode
from tests.kits.real_nodes.local_cluster import LocalCluster, LocalNode
from tests.kits.real_nodes.processes import STEADY_LEADER, WAIT_TIMEOUT

KINDS = ("fields", "sqlite")

_FIELDS = """
@dataclass
class Order:
    {column}: int
    # attribute

def rename(data):
    for order in data["orders"].values():
        order["cents"] = order.pop("price")

@dataclass
class Shop(replicated.Replicated):
    migrations = {{}}
    # migration
    orders: dict[int, Order] = field(default_factory=dict)

    @replicated.command
    def order(self, number: int) -> int:
        assert number not in self.orders
        self.orders[number] = Order(price())
        return self.orders[number].{column}

    @replicated.command
    def fill(self, first: int, end: int) -> None:
        self.orders.update((number, Order(1)) for number in range(first, end))

    @replicated.query
    def count(self) -> int:
        return len(self.orders)

    @replicated.query
    def price_of(self, number: int) -> int:
        return self.orders[number].{column}
"""
_SQLITE = """
class Shop(ReplicatedDatabase):
    migrations = {{"orders": "CREATE TABLE orders (number INTEGER PRIMARY KEY, price INT)"}}
    # migration

    @replicated.command
    def order(self, number: int) -> int:
        sql = "INSERT INTO orders (number, {column}) VALUES (?, ?) RETURNING {column}"
        return self.db.execute(sql, [number, price()]).fetchone()[0]

    @replicated.command
    def fill(self, first: int, end: int) -> None:
        self.db.executemany("INSERT INTO orders VALUES (?, 1)", ([number] for number in range(first, end)))

    @replicated.query
    def count(self) -> int:
        return self.db.execute("SELECT count(*) FROM orders").fetchone()[0]

    @replicated.query
    def price_of(self, number: int) -> int:
        return self.db.execute("SELECT {column} FROM orders WHERE number = ?", [number]).fetchone()[0]
"""
_PROGRAM = """
import json
from dataclasses import dataclass, field

from klein import Klein

import zlayer_consensus as zc
from zlayer_consensus.contrib import replicated
from zlayer_consensus.contrib.replicated.sqlite import ReplicatedDatabase

def price():
    return 1

def rename_row_by_row(db, context):
    db.execute("ALTER TABLE orders ADD COLUMN cents INT")
    for number, price in db.execute("SELECT number, price FROM orders").fetchall():
        db.execute("UPDATE orders SET cents = ? WHERE number = ?", [price, number])
{shop}
    # method

def resource(node):
    web = Klein()

    @web.route("/order/<int:number>", methods=["POST"])
    async def order(request, number):
        paid = await node.propose(Shop.order(number))
        # call
        assert await node.query(Shop.price_of(number)) == paid
        return json.dumps(paid)

    return web.resource()

application = zc.Application(Shop, resource=resource)
"""
_METHOD = """
    @replicated.command
    def wrap(self, number: int) -> None:
        {}
"""
_CALL = {"# call": "await node.propose(Shop.wrap(number))"}
_EDITS: dict[str, dict[str, dict[str, str]]] = {
    "first": {kind: {} for kind in KINDS},
    "helper": {kind: {"return 1": "return 2"} for kind in KINDS},
    "method": {kind: {"    # method": _METHOD.format("pass"), **_CALL} for kind in KINDS},
    "attribute": {
        "fields": {
            "# attribute": "is_gift: bool = False",
            "    # method": _METHOD.format("self.orders[number].is_gift = True"),
            **_CALL,
        },
        "sqlite": {
            "# migration": "migrations['gift'] = 'ALTER TABLE orders ADD COLUMN is_gift INT DEFAULT 0'",
            "    # method": _METHOD.format(
                "self.db.execute('UPDATE orders SET is_gift = 1 WHERE number = ?', [number])"
            ),
            **_CALL,
        },
    },
    "failing": {
        "fields": {"# migration": "migrations['typo'] = lambda data: data['odrers']"},
        "sqlite": {"# migration": "migrations['typo'] = 'DROP TABLE odrers'"},
    },
    "renamed": {
        "fields": {"# migration": "migrations['cents'] = rename"},
        "sqlite": {"# migration": "migrations['cents'] = rename_row_by_row"},
    },
}


def source(kind: str, release: str) -> str:
    """Return the application's file in one of the releases of ``_EDITS``."""
    shop = (_FIELDS if kind == "fields" else _SQLITE).format(column="cents" if release == "renamed" else "price")
    text = _PROGRAM.format(shop=shop)
    for old, new in _EDITS[release][kind].items():
        text = text.replace(old, new)
    return text


class _Machines(LocalCluster):
    """Each node imports from its own directory."""

    def _spawn(self, node: LocalNode, arguments: list[str]) -> subprocess.Popen[bytes]:
        prepare = partial(site.addsitedir, node.directory)
        return ForkedNode(node.directory, arguments, node.log_path, node.log_path, prepare)


class Deployment:
    """Members with a short probation, each with its own copy of the application. Use it in a ``with`` statement.

    :param is_steady: whether the election timeouts are longer than the default. After an unplanned election, a former
        release may lead for a moment, and refuse the calls that it does not know.
    :ivar results: what each order of :meth:`load` has cost, or how it has failed.
    """

    def __init__(self, directory: Path, kind: str, members: int = 3, *, is_steady: bool = True) -> None:
        self.kind = kind
        raft = {**(STEADY_LEADER if is_steady else {}), "probation": 1}
        self.cluster = _Machines(str(directory), None, raft=raft, application="shop:application")
        self.cluster.prepare(members)
        self.addresses = [node.client_address for node in self.cluster.nodes.values()]
        self.results: list[object] = []
        self._serving = {node_id: threading.Lock() for node_id in self.cluster.nodes}
        """Held during a request, and while the member does not get any."""

    def __enter__(self) -> Deployment:
        try:
            for node_id, serving in self._serving.items():
                serving.acquire()
                self.start(node_id, "first")
            for node_id in self._serving:
                self.put_in_service(node_id)
        except BaseException:
            self.cluster.stop(timeout=0.0)
            raise
        return self

    def __exit__(self, *_exception: object) -> None:
        self.cluster.stop(timeout=0.0)

    def start(self, node_id: int, release: str) -> None:
        directory = Path(self.cluster.nodes[node_id].directory)
        (directory / "shop.py").write_text(source(self.kind, release))
        for cached in directory.glob("__pycache__/*"):  # the file may have changed within a second
            cached.unlink()
        self.cluster.restart(node_id)

    def stop(self, node_id: int) -> None:
        """Take a member out of service, as a load balancer would, and stop it."""
        self._serving[node_id].acquire()
        self.terminate(node_id)

    def terminate(self, node_id: int) -> None:
        process = self.cluster.nodes[node_id].process
        assert process is not None
        process.terminate()
        assert process.wait(WAIT_TIMEOUT) in (0, -signal.SIGTERM)

    def put_in_service(self, node_id: int, timeout: float = WAIT_TIMEOUT) -> None:
        """Wait for ``/ready``, and let the load go to the member."""
        self.wait_for(lambda: self.request(node_id, "GET", "/ready")[0] == 200, timeout)
        self._serving[node_id].release()

    def deploy(self, release: str, *node_ids: int) -> None:
        """Restart members one after the other, by default all."""
        for node_id in node_ids or self._serving:
            self.stop(node_id)
            self.start(node_id, release)
            self.put_in_service(node_id)

    def request(self, node_id: int, method: str, path: str, body: object = None) -> tuple[int, Any]:
        """Return the status and the body of a response; 0 and the error if there is none."""
        connection = http.client.HTTPConnection(self.addresses[node_id - 1], timeout=WAIT_TIMEOUT)
        try:
            connection.request(
                method, path, None if body is None else json.dumps(body), {"Content-Type": "application/json"}
            )
            response = connection.getresponse()
            data = response.read()
            return response.status, json.loads(data) if response.status == 200 and path != "/ready" else data
        except (OSError, http.client.HTTPException) as error:
            return 0, error
        finally:
            connection.close()

    def status_of(self, node_id: int) -> dict[str, Any]:
        """Return the status of a member; empty if it does not respond."""
        code, status = self.request(node_id, "GET", "/v1/status")
        return status if code == 200 else {}

    def command(self, *arguments: str) -> tuple[int, str]:
        """Run ``zconsensus``; return its exit code and its output."""
        command = [sys.executable, "-m", "zlayer_consensus.cli", *arguments, "--endpoints", ",".join(self.addresses)]
        done = subprocess.run(command, capture_output=True, text=True, timeout=2 * WAIT_TIMEOUT, check=False)
        return done.returncode, " ".join((done.stdout + done.stderr).split())

    def wait_for(self, condition: Callable[[], object], timeout: float = WAIT_TIMEOUT) -> None:
        deadline = time.monotonic() + timeout
        while not condition():
            assert time.monotonic() < deadline, [node.last_log_line() for node in self.cluster.nodes.values()]
            time.sleep(0.02)

    @contextmanager
    def load(self) -> Iterator[None]:
        """Send orders to the web program of every member that is in service."""

        def order(node_id: int) -> None:
            while not done.wait(0.02):
                if self._serving[node_id].acquire(blocking=False):
                    code, body = self.request(node_id, "POST", f"/app/order/{next(numbers)}")
                    self.results.append(body if code == 200 else (node_id, code, body))
                    self._serving[node_id].release()

        done, numbers = threading.Event(), count(len(self.results))
        threads = [threading.Thread(target=order, args=[node_id]) for node_id in self._serving]
        for thread in threads:
            thread.start()
        try:
            yield
        finally:
            done.set()
            for thread in threads:
                thread.join()
