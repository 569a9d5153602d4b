"""A shop in three web servers.

Write their files with: zconsensus init site --application shop:Shop node-1 node-2 node-3
For N = 1, 2 and 3, run: ZCONSENSUS_CONFIG=site/node-N/node.toml CARRIER=URL uvicorn shop:app --port 900N
The nightly report needs the extra cron.
"""

import logging
import os
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from datetime import date, timedelta
from urllib.request import Request, urlopen

from fastapi import FastAPI
from fastapi.responses import PlainTextResponse
from pydantic import BaseModel, Field

import zlayer_consensus as zc
from zlayer_consensus import aio
from zlayer_consensus.contrib import replicated


class Order(BaseModel):
    item: str
    address: str = Field(min_length=1, max_length=200)
    paid: bool = False
    label: str | None = None


@dataclass
class Shop(replicated.Replicated):
    stock: dict[str, int] = field(default_factory=dict)
    orders: dict[int, Order] = field(default_factory=dict)
    shipped: int = 0
    reports: dict[date, int] = field(default_factory=dict)

    @replicated.command
    def restock(self, item: str, count: int) -> None:
        self.stock[item] = self.stock.get(item, 0) + count

    @replicated.command
    def reserve(self, order: Order) -> int:
        if self.stock.get(order.item, 0) < 1:
            raise zc.DomainError("sold_out", f"{order.item} is sold out")
        self.stock[order.item] -= 1
        order.paid, order.label = False, None  # whatever the customer has sent
        self.orders[self.context.index] = order
        self.timers.set(Shop._expire(self.context.index), after=timedelta(minutes=15))
        return self.context.index

    @replicated.command
    def _expire(self, id: int) -> None:
        self.stock[self.orders.pop(id).item] += 1

    @replicated.command
    def pay(self, id: int) -> None:
        order = self.order(id)
        if not order.paid:  # a customer may send it again
            order.paid = True
            self.timers.cancel(Shop._expire(id))
            self._ship.enqueue(id, order.address)

    @replicated.task(concurrency=8)
    @staticmethod
    def _ship(id: int, address: str) -> zc.Command[None]:
        request = Request(os.environ["CARRIER"], address.encode(), {"Idempotency-Key": replicated.current_task().id})
        with urlopen(request, timeout=5) as response:
            return Shop._shipped(id, response.read().decode())

    @replicated.command
    def _shipped(self, id: int, label: str) -> None:
        self.orders[id].label = label
        self.shipped += 1

    @replicated.command(cron="0 2 * * *", timezone="Europe/Berlin")
    def _report(self) -> None:
        self.reports[self.context.now.date()] = self.shipped

    @replicated.query
    def order(self, id: int) -> Order:
        if id not in self.orders:
            raise zc.DomainError("no_order", f"order {id} does not exist, or has expired")
        return self.orders[id]

    @replicated.query
    def totals(self) -> tuple[int, dict[date, int]]:
        return self.shipped, self.reports


@asynccontextmanager
async def lifespan(app):
    async with aio.Node.from_environment(Shop, wait=False, exit_on_failure=True) as app.state.node:
        yield


app = FastAPI(lifespan=lifespan)


@app.post("/stock")
async def restock(item: str, count: int):
    await app.state.node.propose(Shop.restock(item, count))


@app.post("/orders")
async def reserve(order: Order):
    return await app.state.node.propose(Shop.reserve(order))


@app.post("/orders/{id}/payment")
async def pay(id: int):
    await app.state.node.propose(Shop.pay(id))


@app.get("/orders/{id}")
async def order(id: int):
    return await app.state.node.query(Shop.order(id))


@app.get("/totals")
async def totals():
    return await app.state.node.query(Shop.totals())


@app.exception_handler(zc.DomainError)
async def refuse(request, error):
    return PlainTextResponse(str(error), 409)


@app.exception_handler(zc.TemporaryError)
@app.exception_handler(zc.IndeterminateError)
async def apologize(request, error):  # other errors, such as a bug in a method, reach the error tracker
    logging.error("%s", error)
    return PlainTextResponse("the shop is unavailable", 503 if isinstance(error, zc.TemporaryError) else 504)
