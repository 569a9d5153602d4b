"""The counter on the web, with a node in each process. Start it three times, with the arguments 1, 2 and 3."""

import sys

from counter import Counter
from klein import Klein

import zlayer_consensus as zc

MEMBERS = [zc.InitialMember(n, f"127.0.0.1:{7000 + n}", f"127.0.0.1:{8000 + n}") for n in (1, 2, 3)]


def pages(node):
    app = Klein()

    @app.route("/", methods=["POST"])
    async def add(request):
        return str(await node.propose(Counter.add(1)))

    @app.route("/", methods=["GET"])
    async def read(request):
        return str(await node.query(Counter.value()))

    return app.resource()


counter = zc.Application(Counter, resource=pages)

if __name__ == "__main__":
    zc.run(int(sys.argv[1]), MEMBERS, f"counter{sys.argv[1]}", counter)
