"""A catalog of products, which is read page by page."""

import bisect
from dataclasses import dataclass, field

import zlayer_consensus as zc

PAGE_SIZE = 1000


@dataclass(frozen=True)
class Product:
    name: str
    cents: int


@dataclass(frozen=True)
class Put(zc.Command[None]):
    products: list[Product]


@dataclass(frozen=True)
class Page(zc.Query[list[Product]]):
    after: str | None = None


@dataclass
class Catalog:
    prices: dict[str, int] = field(default_factory=dict)
    sorted_names: list[str] = field(default_factory=list)


def apply(state, command):
    for product in command.products:
        if product.name not in state.prices:
            bisect.insort(state.sorted_names, product.name)
        state.prices[product.name] = product.cents


def query(state, page):
    start = 0
    if page.after is not None:
        start = bisect.bisect_right(state.sorted_names, page.after)

    names = state.sorted_names[start : start + PAGE_SIZE]
    return [Product(name, state.prices[name]) for name in names]


def all_products(client):
    page = client.query(Page())
    while page:
        yield from page
        page = client.query(Page(after=page[-1].name))


TYPES = zc.declare_raft_types(Put, client_commands=Put, client_queries=Page)
application = zc.Application(
    lambda: zc.FunctionStateMachine(Catalog(), apply), name="catalog", types=TYPES, query=query
)
