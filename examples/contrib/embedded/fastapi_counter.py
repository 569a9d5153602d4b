"""A counter in three web servers.

Write their files with: zconsensus init site --application fastapi_counter:Counter node-1 node-2 node-3
For N = 1, 2 and 3, run: ZCONSENSUS_CONFIG=site/node-N/node.toml uvicorn fastapi_counter:app --port 900N
"""

import logging
from contextlib import asynccontextmanager
from dataclasses import dataclass

from fastapi import FastAPI
from fastapi.responses import PlainTextResponse

import zlayer_consensus as zc
from zlayer_consensus import aio
from zlayer_consensus.contrib import replicated


@dataclass
class Counter(replicated.Replicated):
    count: int = 0

    @replicated.command
    def add(self, step: int) -> int:
        self.count += step
        return self.count

    @replicated.query
    def value(self) -> int:
        return self.count


node = aio.Node.from_environment(Counter, wait=False, exit_on_failure=True)


@asynccontextmanager
async def lifespan(app):
    async with node:
        yield


app = FastAPI(lifespan=lifespan)


@app.post("/")
async def add():
    return await node.propose(Counter.add(1))


@app.get("/")
async def count():
    return await node.query(Counter.value())


@app.exception_handler(zc.DomainError)
async def refuse(request, error):
    return PlainTextResponse(str(error), 409)


@app.exception_handler(zc.TemporaryError)
@app.exception_handler(zc.IndeterminateError)
async def apologize(request, error):  # other errors, such as a bug in a method, reach the error tracker
    logging.error("%s", error)
    return PlainTextResponse("the counter is unavailable", 503 if isinstance(error, zc.TemporaryError) else 504)
