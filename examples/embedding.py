"""A counter on the web that survives the loss of a machine. Start it three times, with the arguments 1, 2 and 3."""

import sys
from dataclasses import dataclass

from klein import Klein

import zlayer_consensus as zc

MEMBERS = [zc.InitialMember(n, f"127.0.0.1:{7000 + n}", f"127.0.0.1:{8000 + n}") for n in (1, 2, 3)]


@dataclass
class Counter(zc.Replicated):
    count: int = 0

    @zc.command
    def add(self, step: int) -> int:
        self.count += step
        return self.count

    @zc.query
    def value(self) -> int:
        return self.count


def pages(node):
    app = Klein()

    @app.route("/", methods=["POST"])
    def add(request):
        return node.propose(Counter.add(1)).addCallback(str)

    @app.route("/", methods=["GET"])
    def read(request):
        return node.query(Counter.value()).addCallback(str)

    return app.resource()


counter = zc.Application(Counter, resource=pages)

if __name__ == "__main__":
    if sys.argv[1:] not in (["1"], ["2"], ["3"]):
        sys.exit(__doc__)
    zc.run(int(sys.argv[1]), MEMBERS, f"counter{sys.argv[1]}", counter)
