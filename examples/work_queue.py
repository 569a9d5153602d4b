"""A work queue. Add jobs with ``work_queue.py ADDRESS JOB...``, and start any number of workers without a job."""

import sys
from contextlib import suppress
from uuid import uuid4

from twisted.internet.task import deferLater, react

from zlayer_consensus.errors import DeadlineExceeded, LockLost
from zlayer_consensus.kv import Delete, KeyValueClient, Put


async def add(client, job):
    await client.put(b"jobs/" + uuid4().hex.encode(), job)


async def work_on(client, key, perform):
    async def work(lock):
        job = await client.get(key)
        if job is not None:  # another worker may have finished it meanwhile
            result = await perform(job.value)
            await client.txn([lock.guard], [Delete(key), Put(b"results/" + key, result)])

    with suppress(DeadlineExceeded, LockLost):  # another worker has the job, or will take it
        await client.lock(b"claims/" + key, timeout=0).run(work)


async def worker(client, perform):
    while True:
        jobs = await client.range(b"jobs/", keys_only=True)
        for job in sorted(jobs.kvs, key=lambda job: job.create_revision):
            await work_on(client, job.key, perform)
        if jobs.kvs:
            await deferLater(client.clock, 0.5)  # the worker that has one of them may crash
        else:
            async with client.watch(b"jobs/", prefix=True, start_revision=jobs.revision + 1) as watch:
                await watch.read()


async def shout(job):
    print(job.decode().upper(), flush=True)
    return job.upper()


async def main(reactor, address, *jobs):
    client = KeyValueClient(reactor, [address])
    for job in jobs:
        await add(client, job.encode())
    if not jobs:
        await worker(client, shout)
    await client.close()


if __name__ == "__main__":
    react(main, sys.argv[1:])
