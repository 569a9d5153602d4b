"""A node beside a web site. Start it three times, with the environment variable NODE set to 1, 2 and 3."""

import os
from dataclasses import dataclass

from twisted.application import service, strports
from twisted.internet import reactor
from twisted.web.resource import Resource
from twisted.web.server import Site

import zlayer_consensus as zc

NUMBER = int(os.environ["NODE"])
MEMBERS = [zc.InitialMember(n, f"127.0.0.1:{7000 + n}", f"127.0.0.1:{8000 + n}") for n in (1, 2, 3)]


@dataclass
class Counter(zc.Replicated):
    count: int = 0

    @zc.command
    def add(self, step: int) -> int:
        self.count += step
        return self.count


async def count_starts(node):
    print("starts so far:", await node.propose(Counter.add(1)))


zc.install_monotonic_clock(reactor)
application = service.Application("shop")

counter = zc.Application(Counter, main=count_starts)
consensus = zc.node_service(
    NUMBER, MEMBERS, f"shop{NUMBER}", counter, reactor=reactor, listen={"allow_anonymous": True}, exit_on_failure=True
)
consensus.setServiceParent(application)

root = Resource()
root.putChild(b"cluster", consensus.resource())
site = Site(root, parsePOSTFormSubmission=False)  # parsing a large form would block the node
strports.service(f"tcp:{9000 + NUMBER}:interface=127.0.0.1", site).setServiceParent(application)
