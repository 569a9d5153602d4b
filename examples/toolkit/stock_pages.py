"""The stock on the web, with Klein."""

from klein import Klein
from stock import Add

import zlayer_consensus as zc


def pages(node):
    app = Klein()

    @app.route("/<item>/<int(signed=True):count>", methods=["POST"])
    async def add(request, item, count):
        return str(await node.propose(Add(item, count)))

    @app.route("/<item>")
    async def read(request, item):
        return str(await node.read_state(lambda stock: stock.counts.get(item, 0)))

    @app.handle_errors(zc.ConsensusError)
    def refuse(request, failure):
        request.setResponseCode(failure.value.http_status)
        return failure.getErrorMessage()

    return app.resource()
