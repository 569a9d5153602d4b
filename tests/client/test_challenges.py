"""How each driver answers the challenge of a listener, which need not be a node."""

from __future__ import annotations

import asyncio
import itertools
import threading
from collections.abc import Callable, Iterator
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

import pytest
from twisted.internet.defer import Deferred

from tests.kits.real_nodes.own_user import header_for
from tests.kits.system import wait_for
from zlayer_consensus._access.challenge import answer_challenge
from zlayer_consensus._adapters.reactor import private_reactor
from zlayer_consensus._util.user_secret import UserSecrets
from zlayer_consensus.client import (
    AsyncioDriver,
    BlockingDriver,
    KnownCluster,
    Request,
    Response,
    TreqDriver,
    complete_settings,
    run_blocking,
)
from zlayer_consensus.client._caller import Caller
from zlayer_consensus.errors import PeerUnreachable

pytestmark = pytest.mark.slow


class _Connection(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    server: Listener

    def handle(self) -> None:
        self.server.open.add(self.client_address)
        with suppress(ConnectionError):
            super().handle()
        self.server.open.remove(self.client_address)

    def do_GET(self) -> None:
        authorization = self.headers.get("Authorization", "")
        self.server.requests.append((self.client_address, authorization))
        self.server.hosts.append(self.headers["Host"])
        challenge = self.server.challenge()
        self.send_response(200 if authorization == self.server.wanted(challenge) else 401)
        self.send_header("X-ZLayer-Challenge", challenge)
        self.send_header("Content-Length", "0")
        self.end_headers()

    def log_message(self, *_arguments: object) -> None:
        pass


class Listener(ThreadingHTTPServer):
    """Challenges as a node does, but keeps all connections open."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _Connection)
        self.address = f"127.0.0.1:{self.server_port}"
        self.requests: list[tuple[object, str]] = []
        self.hosts: list[str] = []
        self.open: set[object] = set()
        self.challenge: Callable[[], str] = lambda: self.of_run(1)
        self.wanted: Callable[[str], str] = lambda challenge: header_for(challenge.encode())["Authorization"]

    def of_run(self, run: int) -> str:
        return f"{self.address} {run:032x}"


@pytest.fixture
def listener() -> Iterator[Listener]:
    with Listener() as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        yield server
        server.shutdown()


@pytest.fixture(params=["twisted", "blocking", "asyncio"])
def call(request: pytest.FixtureRequest, listener: Listener) -> Iterator[Callable[..., Response]]:
    """Provide a function that sends a request, as a client that has a token of its own."""
    driver: Any
    if request.param == "twisted":
        reactor = private_reactor()
        driver = TreqDriver(reactor, reactor, None, None)

        def run(work: Any) -> Any:
            return reactor.call(lambda: Deferred.fromCoroutine(work))
    elif request.param == "blocking":
        driver, run = BlockingDriver(None), run_blocking
    else:
        driver, run = AsyncioDriver(None), asyncio.run

    settings = complete_settings([listener.address], False, "", None, "own")
    caller = Caller(driver, settings.token, KnownCluster(settings))

    def call(address: str = listener.address, timeout: float = 60) -> Response:
        return run(caller.call(f"http://{address}", Request("GET", "/"), timeout, timeout))

    yield call
    run(driver.close())


def test_each_run_gets_its_token_on_a_new_connection_and_the_former_ones_are_closed(listener: Listener, call) -> None:
    assert [call().status, call().status] == [200, 200]
    listener.challenge = lambda: listener.of_run(2)
    assert call().status == 200

    connections, tokens = zip(*listener.requests, strict=True)
    first, second = (listener.wanted(listener.of_run(run)) for run in (1, 2))
    assert tokens == ("Bearer own", first, first, first, second)
    assert [connections.index(each) for each in connections] == [0, 1, 1, 1, 4]
    wait_for("the former connections to close", lambda: listener.open == {connections[-1]})


def test_each_new_challenge_is_answered_within_one_call(listener: Listener, call) -> None:
    runs = iter([1, 2, 3, 3])
    listener.challenge = lambda: listener.of_run(next(runs))
    assert call().status == 200


def test_endless_new_challenges_end_with_the_timeout(listener: Listener, call) -> None:
    runs = itertools.count()
    listener.challenge = lambda: listener.of_run(next(runs))
    with pytest.raises(PeerUnreachable):
        call(timeout=0.1)


def test_refused_answer_is_not_repeated(listener: Listener, call) -> None:
    listener.wanted = lambda _: "another"
    assert (call().status, len(listener.requests)) == (401, 2)


def test_own_token_is_sent_again_when_the_node_comes_back_with_named_clients(listener: Listener, call) -> None:
    assert call().status == 200
    listener.challenge = lambda: ""
    listener.wanted = lambda _: "Bearer own"
    assert call().status == 200


@pytest.mark.parametrize("other", ["127.0.0.1:1", "127.0.0.2:{port}", "[::1]:{port}", "localhost:{port}", ""])
def test_challenge_that_names_another_address_gets_no_token(listener: Listener, call, other: str) -> None:
    listener.challenge = lambda: f"{other.format(port=listener.server_port)} {'0' * 32}"
    listener.wanted = lambda _: "another"
    assert call().status == 401
    assert [token for _, token in listener.requests] == ["Bearer own"]


def test_client_of_localhost_sends_the_token_to_the_address_in_the_challenge(listener: Listener, call) -> None:
    assert call(f"localhost:{listener.server_port}").status == 200
    assert listener.hosts == [f"localhost:{listener.server_port}", listener.address]


@pytest.mark.parametrize(
    ("called", "is_answered"),
    [("node-1.localhost:8001", True), ("LocalHost:8001", True), ("node-1.localhost:8002", False), ("node:8001", False)],
)
def test_names_below_localhost_count_as_localhost(called: str, is_answered: bool) -> None:
    answer = answer_challenge(f"http://{called}", b"127.0.0.1:8001 " + b"0" * 32, UserSecrets())
    assert (answer and answer.url) == ("http://127.0.0.1:8001" if is_answered else None)
