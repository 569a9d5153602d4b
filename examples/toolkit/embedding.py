"""The stock on the web, with a node in each process. Start it three times, with the arguments 1, 2 and 3."""

import sys

from klein import Klein
from stock import Add, application

import zlayer_consensus as zc

MEMBERS = [zc.InitialMember(n, f"127.0.0.1:{7000 + n}", f"127.0.0.1:{8000 + n}") for n in (1, 2, 3)]


def pages(node):
    app = Klein()

    @app.route("/<item>", methods=["POST"])
    async def add(request, item):
        return str(await node.propose(Add(item, 1)))

    @app.route("/<item>", methods=["GET"])
    async def read(request, item):
        return str(await node.read_state(lambda stock: stock.counts.get(item, 0)))

    return app.resource()


shop = application.replace(resource=pages)

if __name__ == "__main__":
    zc.run(int(sys.argv[1]), MEMBERS, f"stock{sys.argv[1]}", shop)
