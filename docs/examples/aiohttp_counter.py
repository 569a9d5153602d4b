"""A counter in an aiohttp application. Start it three times, with the arguments 1, 2 and 3."""

import asyncio
import signal
import sys

from aiohttp import web

import zlayer_consensus as zc

MEMBERS = [zc.InitialMember(n, f"127.0.0.1:{7000 + n}", f"127.0.0.1:{8000 + n}") for n in (1, 2, 3)]
NODE = web.AppKey("node", zc.ConsensusNode)


def increment(state, step):
    state["count"] += step
    return state["count"]


async def add(request):
    try:
        count = await request.app[NODE].propose(1).asFuture(asyncio.get_running_loop())
    except zc.ConsensusError as error:
        return web.Response(status=error.http_status, text=str(error))
    return web.Response(text=str(count))


def stopped(error):
    if error is not None:
        signal.raise_signal(signal.SIGTERM)  # aiohttp then shuts down gracefully


def make_app(number, members, directory):
    async def run_node(app):
        async with zc.asyncio_reactor() as reactor:
            counter = zc.Application({"count": 0}, increment)
            service = zc.node_service(number, members, directory, counter, reactor=reactor)
            service.when_stopped().addCallback(stopped)
            service.startService()
            reactor.addSystemEventTrigger("before", "shutdown", service.stopService)
            app[NODE] = service.node
            yield

    app = web.Application()
    app.cleanup_ctx.append(run_node)
    app.router.add_post("/", add)
    return app


if __name__ == "__main__":
    number = int(sys.argv[1])
    web.run_app(make_app(number, MEMBERS, f"aiohttp{number}"), host="127.0.0.1", port=9000 + number)
