"""Nodes on loopback that were given no credentials serve only the programs of their own user."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import threading
from collections.abc import Iterator
from contextlib import ExitStack, closing
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner
from twisted.internet.defer import Deferred
from twisted.web.resource import Resource

import zlayer_consensus as zc
from tests.kits.applications.counter import COUNTER, Add
from tests.kits.config_files import BOOTSTRAP, LOCAL, parse
from tests.kits.real_nodes.own_user import OPEN_TO_CLIENTS, OPEN_TO_PEERS, own_header
from tests.kits.real_nodes.processes import STEADY_LEADER
from tests.kits.system import free_ports, wait_for
from zlayer_consensus import blocking
from zlayer_consensus._access import challenge
from zlayer_consensus._adapters.reactor import private_reactor
from zlayer_consensus._config import own_user
from zlayer_consensus._util import user_secret
from zlayer_consensus.cli import program
from zlayer_consensus.errors import ConfigError, ExitCode, RequestRefused
from zlayer_consensus.testing import Cluster

NOBODY = 65534
CONFIG = zc.ConsensusConfig(**STEADY_LEADER)


class Page(Resource):
    isLeaf = True

    def render_GET(self, _request: object) -> bytes:
        return b"page"


WITH_PAGES = COUNTER.replace(resource=lambda _node: Page())


class Nodes:
    """Up to three members in this process, with a state directory of their own."""

    def __init__(self, directory: Path, cleanup: ExitStack) -> None:
        self._directory = directory
        self._cleanup = cleanup
        self.secret = directory / "state/zconsensus/secret"
        addresses = iter(f"127.0.0.1:{port}" for port in free_ports(6))
        self.members = [zc.InitialMember(n, next(addresses), next(addresses)) for n in (1, 2, 3)]
        self.peer = self.members[0].peer_address
        self.client = self.members[0].client_address

    def start(self, node_id: int = 1, size: int = 1, **options: Any) -> zc.NodeService:
        reactor = private_reactor()
        arguments = (node_id, self.members[:size], self._directory / f"data{node_id}", WITH_PAGES)
        service = reactor.call(lambda: zc.node_service(*arguments, reactor=reactor, config=CONFIG, **options))
        self._cleanup.callback(reactor.call, service.stopService)
        reactor.call(service.startService)
        if size == 1:
            reactor.call(lambda: service.node.wait.ready(timeout=60))
        return service

    def connect(self, **options: Any) -> blocking.ApplicationClient:
        return self._cleanup.enter_context(blocking.ApplicationClient(COUNTER, [self.client], timeout=60, **options))


@pytest.fixture
def nodes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Nodes]:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    with ExitStack() as cleanup:
        yield Nodes(tmp_path, cleanup)


def get(address: str, path: str, headers: dict[str, str] | None = None) -> tuple[int, bytes]:
    with closing(HTTPConnection(address, timeout=60)) as connection:
        connection.request("GET", path, headers=headers or {})
        response = connection.getresponse()
        return response.status, response.read()


def give_clients_another_secret(monkeypatch: pytest.MonkeyPatch) -> None:
    """The node in this process has imported the function, and so keeps the real one."""
    assert own_user.token_for is challenge.token_for
    monkeypatch.setattr(challenge, "token_for", lambda _secret, asked: user_secret.derived(b"other", b"client", asked))


@pytest.mark.slow
class TestClients:
    def test_only_probes_metrics_and_the_files_of_the_page_are_open(self, nodes: Nodes) -> None:
        nodes.start()
        for path in ("/health", "/ready", "/metrics", "/ui/", "/ui/page.js"):
            assert get(nodes.client, path)[0] == 200, path
        assert not nodes.secret.exists()

        header = own_header(nodes.client)
        for path in ("/app", "/v1/status", "/v1/members", "/v1/backup"):
            assert get(nodes.client, path)[0] == 401, path
            assert get(nodes.client, path, {"Authorization": "Bearer wrong"})[0] == 401, path
            assert get(nodes.client, path, header)[0] == 200, path

    def test_refusal_names_the_ways_out_and_what_follows_from_a_named_client(self, nodes: Nodes) -> None:
        nodes.start()
        message = json.loads(get(nodes.client, "/v1/status")[1])["message"]
        for words in ("zconsensus token", "allow_anonymous", "[clients.NAME]", "Prometheus need tokens as well"):
            assert words in message

    @pytest.mark.parametrize("token", ["", "for-another-cluster"])
    def test_client_outlives_a_restart_and_a_header_does_not(self, nodes: Nodes, token: str) -> None:
        service = nodes.start()
        client = nodes.connect(token=token)
        assert client.propose(Add()) == 1
        header = own_header(nodes.client)

        private_reactor().call(service.stopService)
        nodes.start()
        assert client.propose(Add(bytes(900_000))) == 2
        assert own_header(nodes.client) != header
        assert get(nodes.client, "/v1/status", header)[0] == 401

    def test_header_holds_for_the_whole_run_although_the_secret_is_replaced(self, nodes: Nodes) -> None:
        nodes.start()
        header = own_header(nodes.client)
        nodes.secret.unlink()
        assert nodes.connect().propose(Add()) == 1
        assert get(nodes.client, "/v1/status", header)[0] == 200

    def test_refused_client_names_its_file(self, nodes: Nodes, monkeypatch: pytest.MonkeyPatch) -> None:
        nodes.start()
        give_clients_another_secret(monkeypatch)
        with pytest.raises(RequestRefused) as raised:
            nodes.connect().propose(Add())
        assert str(raised.value).endswith(f"This client uses the secret in {nodes.secret}")

    def test_secret_no_longer_counts_once_a_client_is_named(self, nodes: Nodes, tmp_path: Path) -> None:
        (tmp_path / "token").touch(0o600)
        (tmp_path / "token").write_text("t" * 32)
        nodes.start(clients={"shop": {"token": str(tmp_path / "token"), "write": [""]}})
        with pytest.raises(RequestRefused, match="known client's token"):
            nodes.connect().propose(Add())
        assert get(nodes.client, "/metrics")[0] == 401

    def test_node_that_has_given_up_its_port_accepts_no_token_on_a_kept_connection(
        self, nodes: Nodes, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        """The port's next owner is sent valid tokens."""
        service = nodes.start()
        header = own_header(nodes.client)
        has_no_port = threading.Event()
        resumed: Deferred[None] = Deferred()
        shutdown = service.node.shutdown

        def pause() -> Deferred[Any]:
            has_no_port.set()
            return resumed.addCallback(lambda _: shutdown())

        with closing(HTTPConnection(nodes.client, timeout=60)) as kept:
            kept.request("GET", "/health")
            kept.getresponse().read()
            monkeypatch.setattr(service.node, "shutdown", pause)
            private_reactor().post(service.stopService)
            try:
                assert has_no_port.wait(60)
                kept.request("GET", "/v1/status", headers=header)
                with kept.getresponse() as response:
                    assert response.status == 503
            finally:
                private_reactor().call(lambda: resumed.callback(None))


@pytest.mark.slow
class TestListeners:
    @pytest.mark.parametrize("transport", ["stream", "http"])
    def test_members_prove_the_secret_also_after_it_was_deleted(self, nodes: Nodes, transport: str) -> None:
        services = [nodes.start(node_id, 3, transport=transport) for node_id in (1, 2, 3)]
        assert nodes.connect().propose(Add()) == 1
        status, body = get(nodes.peer, "/raft/stream")
        assert (status, b"insecure = true" in body) == (401, True)

        private_reactor().call(services[2].stopService)
        nodes.secret.unlink()
        third = nodes.start(3, 3, transport=transport)
        private_reactor().call(lambda: third.node.wait.ready(timeout=60))
        assert nodes.connect().propose(Add()) == 2

    def test_members_that_share_no_secret_log_the_way_out(self, nodes: Nodes, caplog: pytest.LogCaptureFixture) -> None:
        nodes.start(1, 2)
        nodes.start(2, 2, tls=OPEN_TO_PEERS)

        def has_logged(start: str) -> bool:
            return any(each.startswith(start) and "name certificates in [tls.peer]" in each for each in caplog.messages)

        wait_for("both lines", lambda: has_logged("node 1 has waited") and has_logged("node 2 has waited"))

    def test_settings_open_both_ports_and_no_file_is_made(self, nodes: Nodes) -> None:
        nodes.start(listen=OPEN_TO_CLIENTS, tls=OPEN_TO_PEERS)
        assert (get(nodes.client, "/v1/status")[0], get(nodes.peer, "/raft/nothing")[0]) == (200, 404)
        assert not nodes.secret.exists()

    @pytest.mark.skipif(os.geteuid() != 0 or not shutil.which("curl"), reason="needs root and curl")
    def test_another_user_is_refused_at_both_ports_and_cannot_read_the_secret(self, nodes: Nodes) -> None:
        def as_nobody(*command: str) -> subprocess.CompletedProcess[str]:
            return subprocess.run(command, user=NOBODY, cwd="/", capture_output=True, text=True, check=False)

        nodes.start()
        curl = ["curl", "--noproxy", "*", "--output", os.devnull, "--write-out", "%{http_code}"]
        assert as_nobody(*curl, "--json", "{}", f"http://{nodes.client}/v1/calls/Add").stdout == "401"
        assert as_nobody(*curl, f"http://{nodes.peer}/raft/stream").stdout == "401"
        assert nodes.secret.exists()
        assert as_nobody("cat", str(nodes.secret)).returncode != 0


@pytest.mark.slow
class TestTokenCommand:
    @pytest.mark.parametrize("host", ["127.0.0.1", "localhost"])
    def test_printed_header_works(self, nodes: Nodes, host: str) -> None:
        nodes.start()
        found = CliRunner().invoke(program, ["token", nodes.client.replace("127.0.0.1", host)])
        name, value = found.stdout.removesuffix("\n").split(": ")
        assert get(nodes.client, "/app", {name: value}) == (200, b"page")
        assert (f"only to {nodes.client}" in found.stderr) == (host == "localhost")

    def test_header_that_the_node_refuses_is_not_printed(self, nodes: Nodes, monkeypatch: pytest.MonkeyPatch) -> None:
        nodes.start()
        give_clients_another_secret(monkeypatch)
        found = CliRunner().invoke(program, ["token", nodes.client])
        assert (found.exit_code, found.stdout) == (ExitCode.UNAVAILABLE, "")
        assert f"uses the secret in {nodes.secret}" in found.stderr

    def test_node_that_is_down_or_open_gets_no_header(self, nodes: Nodes) -> None:
        assert "does not respond" in CliRunner().invoke(program, ["token", nodes.client]).stderr
        nodes.start(listen=OPEN_TO_CLIENTS)
        found = CliRunner().invoke(program, ["token", nodes.client])
        assert (found.stdout, "needs no token" in found.stderr) == ("", True)

    @pytest.mark.parametrize("address", ["localhost", "http://127.0.0.1:1", ":1"])
    def test_malformed_address_is_a_usage_error(self, address: str) -> None:
        assert "must be localhost or a loopback address" in CliRunner().invoke(program, ["token", address]).stderr


class TestConfiguration:
    @pytest.mark.parametrize(
        ("endpoint", "uses_secret"),
        [
            ("tcp:{}:interface=127.0.0.1", True),
            ("tcp:{}:interface=localhost", True),
            ("haproxy:tcp:{}:interface=127.0.0.1", True),
            ("unix:/run/{}", False),
            ("haproxy:unix:/run/{}", False),
        ],
    )
    def test_secret_guards_tcp_and_leaves_a_unix_socket_to_its_mode(self, endpoint: str, uses_secret: bool) -> None:
        config = parse(LOCAL, tls={}, listen={"peer": endpoint.format(7001), "client": endpoint.format(8001)})
        assert (config.peers_by_secret, config.clients_by_secret) == (uses_secret, uses_secret)

    def test_member_on_another_machine_is_refused_with_the_ways_out(self) -> None:
        with pytest.raises(ConfigError, match=r"one is at b:7001: name certificates .* or say insecure = true"):
            parse(BOOTSTRAP, tls={})


def test_cluster_in_memory_makes_no_file(nodes: Nodes) -> None:
    with Cluster(COUNTER) as cluster:
        assert cluster.propose(Add()) == 1
    assert not nodes.secret.parent.parent.exists()
