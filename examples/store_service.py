"""Uses the key-value store of an embedded node: a key with a lease, and a watch that sees it expire."""

from typing import Any

from zlayer_consensus import ANYBODY, ConsensusNode
from zlayer_consensus.kv import Grant, KeyValueService, LeaseResult, Put, Watch, prefix_end


async def main(node: ConsensusNode[Any, Any, Any]) -> None:
    """Register a worker for five seconds, and wait until it is gone."""
    service = KeyValueService(node)
    granted = (await service.execute(ANYBODY, Grant(ttl=5))).result
    assert isinstance(granted, LeaseResult)
    put = (await service.execute(ANYBODY, Put(b"workers/a", b"idle", granted.lease))).result

    watcher = await service.watch(ANYBODY, Watch(b"workers/", prefix_end(b"workers/"), put.revision + 1))
    try:
        for event in (await watcher.read()).events:
            print(event.kv.key.decode(), "is gone" if event.deleted else "has changed")
    finally:
        watcher.close()
