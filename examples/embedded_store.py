"""Three processes take turns, with a shared dict and a lock. Start it three times, with the arguments 1, 2 and 3."""

import sys

import zlayer_consensus as zc
from zlayer_consensus import kv

MEMBERS = [zc.InitialMember(n, f"127.0.0.1:{7000 + n}", f"127.0.0.1:{8000 + n}") for n in (1, 2, 3)]


async def main(node):
    client = kv.LocalClient(node)
    async with client.lock(b"turn") as lock:
        last = await client.get(b"last")
        print("before me:", last and last.value.decode(), flush=True)
        await client.txn([lock.guard], [kv.Put(b"last", b"node %d" % node.node_id)])


store = kv.APPLICATION.replace(main=main)

if __name__ == "__main__":
    zc.run(int(sys.argv[1]), MEMBERS, f"store{sys.argv[1]}", store)
