"""The check of a node's own client address ends with the node."""

from types import SimpleNamespace

import pytest
from twisted.internet.address import IPv4Address
from twisted.internet.testing import MemoryReactorClock, StringTransport

from zlayer_consensus._config.clients import Clients
from zlayer_consensus.daemon._client_address import check_client_address

CONFIG = SimpleNamespace(client_address="127.0.0.1:8001", client_endpoint="tcp:8001", client_tls=None, clients=None)
NODE = SimpleNamespace(node_id=1, metrics=lambda: SimpleNamespace(incarnation="a"))


@pytest.mark.parametrize("is_connected", [False, True])
def test_check_that_is_cancelled_during_its_request_is_not_repeated(is_connected):
    reactor = MemoryReactorClock()
    checking = check_client_address(CONFIG, Clients(), NODE, reactor)
    while not reactor.tcpClients:
        reactor.advance(0.5)
    if is_connected:
        [(host, port, factory, _, _)] = reactor.tcpClients
        protocol = factory.buildProtocol(IPv4Address("TCP", host, port))
        protocol.makeConnection(StringTransport())

    checking.cancel()
    assert reactor.getDelayedCalls() == []
