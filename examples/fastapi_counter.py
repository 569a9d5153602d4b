"""A counter in three web servers. For N = 1, 2 and 3, run: NODE=N uvicorn fastapi_counter:app --port 900N"""

import asyncio
import os
import signal
from contextlib import asynccontextmanager

from fastapi import FastAPI
from fastapi.responses import PlainTextResponse

import zlayer_consensus as zc
from zlayer_consensus import aio


def increment(state, step):
    state["count"] += step
    return state["count"]


number = int(os.environ["NODE"])
members = [zc.InitialMember(n, f"127.0.0.1:{7000 + n}", f"127.0.0.1:{8000 + n}") for n in (1, 2, 3)]
node = aio.Node(number, members, f"site{number}", zc.Application({"count": 0}, increment), wait=False)


async def exit_if_the_node_fails():
    if await node.when_stopped():
        signal.raise_signal(signal.SIGTERM)


@asynccontextmanager
async def lifespan(app):
    async with node:
        monitor = asyncio.create_task(exit_if_the_node_fails())
        yield
        monitor.cancel()


app = FastAPI(lifespan=lifespan)


@app.post("/")
async def add():
    return await node.propose(1)


@app.get("/")
async def count():
    return await node.read_state(lambda state: state["count"])


@app.exception_handler(zc.ConsensusError)
async def refuse(request, error):
    return PlainTextResponse(str(error), 504 if error.may_have_happened else 503)
