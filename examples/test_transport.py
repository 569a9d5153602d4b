"""Tests that the transport keeps its contract."""

from transport import NodeFactory, TcpNetwork
from twisted.internet import reactor
from twisted.internet.task import deferLater
from twisted.trial.unittest import TestCase

from zlayer_consensus.testing import NetworkContract


class TcpNetworkTests(NetworkContract, TestCase):
    def setUp(self):
        self.ports = {}

    def make_network(self):
        return TcpNetwork(reactor)

    async def serve(self, service, address=""):
        factory = NodeFactory(service)
        port = reactor.listenTCP(int(address.partition(":")[2] or 0), factory, interface="127.0.0.1")
        address = f"127.0.0.1:{port.getHost().port}"
        self.ports[address] = port, factory
        return address

    async def stop_serving(self, address):
        port, factory = self.ports.pop(address)
        await port.stopListening()
        for connection in list(factory.connections):
            connection.transport.abortConnection()
        while factory.connections:
            await deferLater(reactor, 0)
