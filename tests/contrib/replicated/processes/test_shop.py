"""``examples/contrib/embedded/shop.py``, in a test cluster and as real processes."""

from __future__ import annotations

import asyncio
import threading
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest

from tests.kits.examples import example
from tests.kits.real_nodes.deployment import Deployment, request, wait_for
from zlayer_consensus import DomainError
from zlayer_consensus.errors import CallFailed, DeadlineExceeded, OutcomeUnknown
from zlayer_consensus.testing import Cluster

shop = example("shop")
Shop, Order = shop.Shop, shop.Order


@pytest.mark.slow
def test_unpaid_reservation_expires_and_paid_one_is_shipped_once_and_reported() -> None:
    with Cluster(Shop) as cluster:
        cluster.propose(Shop.restock("tea", 2))
        paid, unpaid = (
            cluster.propose(Shop.reserve(Order(item="tea", address=name, paid=True))) for name in ("anna", "bert")
        )
        with pytest.raises(DomainError, match="sold out"):
            cluster.propose(Shop.reserve(Order(item="tea", address="carl")))
        for _ in range(2):
            cluster.propose(Shop.pay(paid))
        cluster.crash(cluster.wait_for_leader())
        cluster.skip(15 * 60)
        with pytest.raises(DomainError, match="expired"):
            cluster.propose(Shop.pay(unpaid))
        assert cluster.read_state(lambda shop: dict(shop.stock)) == {"tea": 1}
        assert [each.arguments for each in cluster.pending_tasks()] == [{"id": paid, "address": "anna"}]
        cluster.run_tasks(_ship=lambda id, address: Shop._shipped(id, f"to {address}"))
        assert cluster.query(Shop.order(paid)).label == "to anna"
        cluster.skip(24 * 3600)
        shipped, reports = cluster.query(Shop.totals())
        assert (shipped, [*reports.values()][-1]) == (1, 1)


def test_site_answers_a_refusal_and_an_outage_itself_and_leaves_a_bug_to_the_framework(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def respond(error: Exception) -> None:
        monkeypatch.setattr(shop.app, "state", Mock(node=Mock(query=AsyncMock(side_effect=error))))
        scope = {"type": "http", "method": "GET", "path": "/totals", "query_string": b"", "headers": []}
        asyncio.run(shop.app(scope, AsyncMock(), send))

    send = AsyncMock()
    for error in (DomainError("sold_out", "no tea"), DeadlineExceeded("query", 1), OutcomeUnknown("secret")):
        respond(error)
    with pytest.raises(CallFailed):
        respond(CallFailed("totals", "AttributeError: secret"))
    sent = [each.args[0].get("status") or each.args[0]["body"] for each in send.call_args_list]
    unavailable = b"the shop is unavailable"
    assert sent == [409, b"no tea", 503, unavailable, 504, unavailable, 500, b"Internal Server Error"]


class Carrier(ThreadingHTTPServer):
    """Treats the first request of each key as its address says, and makes one label for each key."""

    request_queue_size = 64

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.keys: dict[str, str] = {}
        """The address of each key."""
        self.closed = threading.Event()


class Handler(BaseHTTPRequestHandler):
    server: Carrier

    def do_POST(self) -> None:
        key, address = self.headers["Idempotency-Key"], self.rfile.read(int(self.headers["Content-Length"])).decode()
        trouble = "" if key in self.server.keys else address.partition("-")[0]
        self.server.keys[key] = address
        self.server.closed.wait({"slow": 4, "hangs": 600}.get(trouble, 0))
        with suppress(ConnectionError):
            self.send_response(500 if trouble == "fails" else 200)
            self.end_headers()
            self.wfile.write(f"label {key}".encode())

    def log_message(self, *_arguments: Any) -> None:
        pass


@pytest.fixture
def carrier() -> Iterator[Carrier]:
    with Carrier() as server:
        threading.Thread(target=server.serve_forever).start()
        yield server
        server.closed.set()
        server.shutdown()


@pytest.mark.slow
def test_every_paid_order_is_shipped_once_despite_a_bad_service_and_killed_leaders(
    tmp_path: Path, carrier: Carrier
) -> None:
    with ExitStack() as cleanup:
        deployment, orders = Deployment(tmp_path, cleanup), dict[int, str]()
        web, url = deployment.web_ports[0], f"http://127.0.0.1:{carrier.server_port}/"

        def start(at: int) -> Any:
            options = "--port", deployment.web_ports[at], "--no-access-log"
            return deployment.run(
                "-m", "uvicorn", "shop:app", *options, stdout=None, CARRIER=url, **deployment.settings(at + 1)
            )

        def pay_for_orders() -> None:
            """Return when the carrier has a request for each."""
            deployment.wait_until_ready()
            wait_for(lambda: request(web, "POST", "/stock?item=tea&count=4")[0] == 200)
            for trouble in ("none", "slow", "fails", "hangs"):
                address = f"{trouble}-{len(orders)}"
                number = request(web, "POST", "/orders", {"item": "tea", "address": address})[1]
                assert request(web, "POST", f"/orders/{number}/payment")[0] == 200
                orders[number] = address
            wait_for(lambda: set(carrier.keys.values()) == set(orders.values()))

        def shipped() -> int:
            status, totals = request(web, path="/totals")
            return int(totals[0]) if status == 200 else 0

        def statuses(name: str) -> list[Any]:
            return [request(port, path="/v1/status")[1].get(name) for port in deployment.client_ports]

        deployment.nodes = [start(at) for at in range(3)]
        pay_for_orders()
        wait_for(lambda: shipped() == len(orders))
        for _ in range(2):
            pay_for_orders()
            deployment.kill_leader()
            deployment.nodes = [each if each.poll() is None else start(at) for at, each in enumerate(deployment.nodes)]
        deployment.wait_until_ready()
        wait_for(lambda: shipped() >= len(orders) and not any(statuses("tasks")))
        assert Counter(carrier.keys.values()) == Counter(orders.values())
        labels = {request(web, path=f"/orders/{number}")[1]["label"]: address for number, address in orders.items()}
        assert labels == {f"label {key}": address for key, address in carrier.keys.items()}
        assert shipped() == len(orders)
