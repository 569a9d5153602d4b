"""What the store's iterators do after a cancelled wait or an error."""

from __future__ import annotations

import pytest

from tests.kits.simulated_nodes.live_queries import cancel_a_wait, next_of
from zlayer_consensus.contrib import kv
from zlayer_consensus.contrib.kv import blocking
from zlayer_consensus.errors import ClientClosed
from zlayer_consensus.testing import Cluster


@pytest.mark.slow
def test_iterators_of_the_store_raise_after_a_cancelled_wait() -> None:
    with Cluster(kv.APPLICATION, 1) as cluster:
        client = kv.LocalClient(cluster.node())
        for items in (client.scan(), client.election("e").observe(), aiter(client.watch("k"))):
            cancel_a_wait(cluster, items)
            with pytest.raises(RuntimeError, match="has ended with CancelledError"):
                cluster.wait(next_of(items))
        cluster.wait(client.close())


def test_blocking_scan_raises_after_an_error_and_does_not_look_complete() -> None:
    with blocking.KeyValueClient(["127.0.0.1:1"]) as client:
        items = client.scan()
    with pytest.raises(ClientClosed):
        next(items)
    with pytest.raises(RuntimeError, match="has ended with ClientClosed"):
        next(items, None)
