"""The stock in three web servers.

Write their files with: zconsensus init site --application stock_v2:application node-1 node-2 node-3
For N = 1, 2 and 3, run: ZCONSENSUS_CONFIG=site/node-N/node.toml uvicorn fastapi_stock:app --port 900N
"""

import logging
from contextlib import asynccontextmanager

from fastapi import FastAPI
from fastapi.responses import PlainTextResponse
from stock_v2 import Add, Count, application

import zlayer_consensus as zc
from zlayer_consensus import aio

node = aio.Node.from_environment(application, wait=False, exit_on_failure=True)


@asynccontextmanager
async def lifespan(app):
    async with node:
        yield


app = FastAPI(lifespan=lifespan)


@app.post("/{item}/{count}")
async def add(item: str, count: int):
    return await node.propose(Add(item, count))


@app.get("/{item}")
async def read(item: str):
    return await node.query(Count(item))


@app.exception_handler(zc.DomainError)
async def refuse(request, error):
    return PlainTextResponse(str(error), 409)


@app.exception_handler(zc.TemporaryError)
@app.exception_handler(zc.IndeterminateError)
async def apologize(request, error):  # other errors, such as a bug in a query, reach the error tracker
    logging.error("%s", error)
    return PlainTextResponse("the stock is unavailable", 503 if isinstance(error, zc.TemporaryError) else 504)
