"""Tests that the transport keeps its contract. Run them with: python -m twisted.trial test_transport"""

from transport import TcpNetwork
from twisted.internet import reactor
from twisted.trial.unittest import TestCase

from zlayer_consensus.testing import NetworkContract


class TcpNetworkTests(NetworkContract, TestCase):
    def setUp(self):
        self.servers = {}

    def make_network(self):
        return TcpNetwork(reactor)

    async def serve(self, service, address=""):
        server = TcpNetwork(reactor)
        await server.listen(service, f"tcp:{address.partition(':')[2] or 0}:interface=127.0.0.1")
        address = f"127.0.0.1:{server.port.getHost().port}"
        self.servers[address] = server
        return address

    async def stop_serving(self, address):
        await self.servers.pop(address).stop_listening()
