"""Routes, a status field, a metric and a quota. Start it three times, with the arguments 1, 2 and 3."""

import sys

from prometheus_client.core import GaugeMetricFamily
from stock_v2 import Add, Count, application

import zlayer_consensus as zc
from zlayer_consensus.daemon import HttpResponse, Policy, Right
from zlayer_consensus.errors import QuotaExceeded

MEMBERS = [zc.InitialMember(n, f"127.0.0.1:{7000 + n}", f"127.0.0.1:{8000 + n}") for n in (1, 2, 3)]
BYTES_PER_ITEM = 100


def check_quota(stock, command, quota_bytes):
    size = len(stock.counts) * BYTES_PER_ITEM
    if command.item not in stock.counts and size >= quota_bytes:
        raise QuotaExceeded(size, quota_bytes)


def setup(host):
    async def add(request):
        item = request.body.decode(errors="replace")
        return HttpResponse.of_json({"count": await host.node.propose(Add(item, 1))})

    async def count_apples(request):
        return HttpResponse.of_json({"count": await host.node.query(Count("apple"))})

    host.add_route("PUT", "/v1/stock", Policy(Right.WRITE, body=50), add)
    host.add_route("GET", "/v1/apples", Policy(Right.READ), count_apples)
    host.add_status_field("items", lambda stock, principal: len(stock.counts))
    host.add_metrics(
        lambda stock: [GaugeMetricFamily("stock_items", "The number of different items.", len(stock.counts))]
    )


shop = application.replace(check_command=check_quota, setup=setup)

if __name__ == "__main__":
    zc.run(int(sys.argv[1]), MEMBERS, f"routes{sys.argv[1]}", shop, config=zc.ConsensusConfig(quota_bytes=1 << 20))
