"""A node beside a web site. Start it for each NODE from 1 to 3: NODE=1 PYTHONPATH=. twistd --pidfile= -ny shop.tac"""

import os

import stock
from klein import Klein
from twisted.application import service, strports
from twisted.internet import reactor
from twisted.web.server import Site

import zlayer_consensus as zc

NUMBER = int(os.environ["NODE"])
MEMBERS = [zc.InitialMember(n, f"127.0.0.1:{7000 + n}", f"127.0.0.1:{8000 + n}") for n in (1, 2, 3)]


async def deliver(node):
    print("apples in stock:", await node.propose(stock.Add("apple", 1)))


application = service.Application("shop")

shop = stock.application.replace(main=deliver)
consensus = zc.node_service(NUMBER, MEMBERS, f"shop{NUMBER}", shop, reactor=reactor, exit_on_failure=True)
consensus.setServiceParent(application)

app = Klein()


@app.route("/<item>")
async def count(request, item):
    await consensus.node.wait.ready(timeout=10)
    return f"{await consensus.node.read_state(lambda stock: stock.counts.get(item, 0))}\n"


site = Site(app.resource(), parsePOSTFormSubmission=False)  # parsing a large form would block the node
strports.service(f"tcp:{9000 + NUMBER}:interface=127.0.0.1", site).setServiceParent(application)
