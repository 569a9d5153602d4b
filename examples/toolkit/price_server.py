"""Serves the catalog over UDP and TCP. Start it three times, as in: PORT=9001 python price_server.py 1"""

import json
import os
import sys

from catalog import Page, application
from twisted.internet.defer import Deferred
from twisted.internet.protocol import DatagramProtocol, Factory, Protocol

import zlayer_consensus as zc

MEMBERS = [zc.InitialMember(n, f"127.0.0.1:{7000 + n}", f"127.0.0.1:{8000 + n}") for n in (1, 2, 3)]


def line(value):
    return json.dumps(value).encode() + b"\n"


class Lookups(DatagramProtocol):
    """Replies to a product's name with its price, as this node knows it."""

    def __init__(self, node):
        self.node = node

    def datagramReceived(self, data, address):
        name = data.decode(errors="replace")
        reading = self.node.read_state(lambda state: {"cents": state.prices.get(name)}, stale=True, timeout=1)
        reading.addErrback(lambda failure: {"error": failure.type.__name__})
        reading.addCallback(self.reply, address)

    def reply(self, value, address):
        if self.transport is not None:  # otherwise the port was closed meanwhile
            self.transport.write(line(value), address)


class Listing(Protocol):
    """Sends all products, with every write that was acknowledged before the client connected."""

    after = None

    def connectionMade(self):
        self.transport.registerProducer(self, streaming=False)

    def resumeProducing(self):  # Twisted calls this whenever it has sent all that was written
        reading = self.factory.node.query(Page(self.after), timeout=2)
        reading.addCallbacks(self.send, lambda failure: self.end({"error": failure.type.__name__}))

    def stopProducing(self):
        pass

    def send(self, page):
        if page:
            self.after = page[-1].name
            self.transport.write(b"".join(line([each.name, each.cents]) for each in page))
        else:
            self.end({"complete": True})

    def end(self, verdict):
        self.transport.unregisterProducer()
        self.transport.write(line(verdict))
        self.transport.loseConnection()


async def serve(node):
    from twisted.internet import reactor

    number = int(os.environ["PORT"])
    factory = Factory.forProtocol(Listing)
    factory.node = node
    udp = reactor.listenUDP(number, Lookups(node), interface="127.0.0.1")
    tcp = reactor.listenTCP(number, factory, interface="127.0.0.1")
    try:
        await Deferred()  # until the node is about to stop
    finally:
        await udp.stopListening()
        await tcp.stopListening()


server = application.replace(main=serve)

if __name__ == "__main__":
    zc.run(int(sys.argv[1]), MEMBERS, f"prices{sys.argv[1]}", server)
