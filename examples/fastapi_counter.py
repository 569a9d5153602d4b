"""A counter in three web servers. For N = 1, 2 and 3, run: NODE=N uvicorn fastapi_counter:app --port 900N"""

import asyncio
import os
import signal
from contextlib import asynccontextmanager
from dataclasses import dataclass

from fastapi import FastAPI
from fastapi.responses import PlainTextResponse

import zlayer_consensus as zc
from zlayer_consensus import aio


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


number = int(os.environ["NODE"])
members = [zc.InitialMember(n, f"127.0.0.1:{7000 + n}", f"127.0.0.1:{8000 + n}") for n in (1, 2, 3)]
node = aio.Node(number, members, f"site{number}", Counter, wait=False)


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
    return await node.propose(Counter.add(1))


@app.get("/")
async def count():
    return await node.query(Counter.value())


@app.exception_handler(zc.ConsensusError)
async def refuse(request, error):
    return PlainTextResponse(str(error), 504 if error.may_have_happened else 503)
