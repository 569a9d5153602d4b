"""Where a client sends its token if it has no TLS. No test opens a connection."""

from __future__ import annotations

import json
import pickle

import attrs
import pytest
from twisted.internet.testing import MemoryReactorClock, StringTransport

from tests.kits.applications.counter import COUNTER
from zlayer_consensus import aio, blocking
from zlayer_consensus.client import ClusterClient
from zlayer_consensus.client._settings import settings_from_environment
from zlayer_consensus.errors import ClusterUnreachable
from zlayer_consensus.tls import ClientTls

FAR = "192.0.2.1:8001"
NEAR = "127.0.0.1:8001"
CONFIG = f"""
[node]
id = 1
data_dir = "data"
[listen]
peer = "tcp:7001:interface=127.0.0.1"
client = "tcp:8001:interface=127.0.0.1"
[cluster]
members = [{{ id = 1, peer = "127.0.0.1:7001", client = "{NEAR}" }}]
"""


def accept(reactor):
    """Accept the latest connection; return its protocol, which has sent its request."""
    protocol = reactor.tcpClients[-1][2].buildProtocol(None)
    protocol.makeConnection(StringTransport())
    return protocol


def is_sent_to_another_machine(addresses, token="secret", **options):
    """Return whether a client sends its token to an address of another machine that it was not created with."""
    reactor = MemoryReactorClock()
    client = ClusterClient(reactor, addresses, token=token, **options)
    failures = []
    client.at("192.0.2.2:8001").status(timeout=1).addErrback(failures.append)
    if reactor.tcpClients:
        return b"Bearer secret" in accept(reactor).transport.value()

    reactor.pump([0.1] * 20)
    assert failures[0].check(ClusterUnreachable)
    assert "only with TLS" in str(failures[0].value)
    assert not reactor.tcpClients
    return False


@pytest.mark.parametrize(
    "addresses", [[FAR], [NEAR, FAR], [f"http://{NEAR}", FAR], ["db.example:8001"], ["db.localhost:8001"]]
)
def test_forgotten_tls_is_refused_at_once_by_every_client(addresses):
    for make in (blocking.ApplicationClient, aio.ApplicationClient):
        with pytest.raises(ValueError, match="only with TLS"):
            make(COUNTER, addresses, token="secret")
    with pytest.raises(ValueError, match="only with TLS"):
        ClusterClient(MemoryReactorClock(), addresses, token=lambda: "secret")


def test_client_with_tls_or_without_a_token_takes_any_address():
    assert ClusterClient(MemoryReactorClock(), [FAR], tls=ClientTls(), token="secret").cluster_id == ""
    reactor = MemoryReactorClock()
    ClusterClient(reactor, [FAR]).status()
    assert accept(reactor).transport.value().startswith(b"GET /v1/status")


@pytest.mark.parametrize("address", [NEAR, f"http://{NEAR}", "localhost:8001", "[::1]:8001"])
def test_loopback_address_lets_the_token_go_to_no_other_machine(address):
    assert not is_sent_to_another_machine([address])


def test_token_that_comes_later_is_not_sent_either():
    tokens = iter([""])
    assert not is_sent_to_another_machine([FAR], token=lambda: next(tokens, "secret"))


def test_http_before_an_address_of_another_machine_lifts_the_rule_for_all():
    assert is_sent_to_another_machine([f"http://{FAR}", "192.0.2.3:8001"])


def test_configuration_without_tls_lifts_the_rule_for_all(tmp_path, monkeypatch):
    (tmp_path / "node.toml").write_text(CONFIG)
    monkeypatch.setenv("ZCONSENSUS_CONFIG", str(tmp_path / "node.toml"))
    assert is_sent_to_another_machine(None)
    assert not is_sent_to_another_machine([NEAR])  # a client with addresses does not read it

    # The command line, other processes and background clients get the settings in this way.
    monkeypatch.setenv("ZCONSENSUS_TOKEN", "secret")
    settings = pickle.loads(pickle.dumps(settings_from_environment()))
    assert is_sent_to_another_machine(**attrs.asdict(settings, recurse=False))


def test_client_stays_with_its_local_member_if_the_leader_is_on_another_machine():
    reactor = MemoryReactorClock()
    client = ClusterClient(reactor, [NEAR], token="secret", cluster_id="c" * 32)
    client.members().addErrback(lambda _: None)
    protocol = accept(reactor)
    assert b"Bearer secret" in protocol.transport.value()

    status = {"cluster_id": "c" * 32, "members": [{"client_address": FAR}], "leader_client_address": FAR}
    for body in (b"{}", json.dumps(status).encode()):
        protocol.dataReceived(b"HTTP/1.1 404 Not Found\r\n" if body == b"{}" else b"HTTP/1.1 200 OK\r\n")
        protocol.dataReceived(b"Content-Length: %d\r\n\r\n%b" % (len(body), body))
        if len(reactor.tcpClients) > 1:
            protocol = accept(reactor)
    reactor.pump([1] * 10)
    assert client._cluster.connection.caller.cluster.learned == [f"http://{FAR}"]
    assert {host for host, *_ in reactor.tcpClients} == {"127.0.0.1"}
