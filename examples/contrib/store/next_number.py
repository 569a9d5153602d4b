"""Prints the next number. However many of these run at the same time, none prints a number that another one has."""

import sys

from twisted.internet.task import react

from zlayer_consensus.contrib.kv import Compare, Comparison, KeyValueClient, Put, Target


async def next_number(client):
    while True:
        last = await client.get(b"number")
        number, revision = (int(last.value) + 1, last.mod_revision) if last else (1, 0)
        unchanged = Compare(b"number", Target.MOD_REVISION, Comparison.EQUAL, revision)
        if (await client.txn([unchanged], [Put(b"number", b"%d" % number)])).succeeded:
            return number


async def main(reactor, *addresses):
    client = KeyValueClient(reactor, addresses)
    print(await next_number(client))
    await client.close()


if __name__ == "__main__":
    react(main, sys.argv[1:])
