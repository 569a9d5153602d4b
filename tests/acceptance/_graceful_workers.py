"""Workers for ``examples/toolkit/scheduler.py`` that give their jobs a grace, and wait for them on SIGTERM.

``application`` has one in each node, which is named by the variable ``WORKER``. As a program, this is a remote worker,
and that variable is ``twisted``, ``asyncio`` or ``blocking``. It prints a line as soon as it handles SIGTERM.
"""

from __future__ import annotations

import asyncio
import dataclasses
import os
import signal
import sys
from contextlib import suppress

import scheduler
from scheduler import Claim, Finish, HasWork
from twisted.internet.task import react
from twisted.logger import globalLogBeginner, textFileLogObserver

import zlayer_consensus as zc
from zlayer_consensus import aio, blocking

GRACE = 3
NAME = os.environ.get("WORKER", "")


def run_job(job, lease):
    return zc.run_process(lease, ["/bin/sh", "-c", job], grace=GRACE)


application = scheduler.application.replace(main=lambda node: scheduler.run_worker(node, NAME, run_job))
second_release = application.replace(
    version=2, previous=application, migrate=lambda old, context: dataclasses.replace(old, leases={})
)
"""Its migration forgets the leases, which the toolkit has to keep."""


def with_twisted(reactor):
    reactor.callWhenRunning(print, flush=True)
    return scheduler.run_remote_worker(reactor, NAME, run_job)


async def with_asyncio():
    async def work(lease):
        while True:
            await client.wait_until(HasWork())
            if run := await client.propose(Claim(lease.id, NAME)):
                exit_code = await aio.run_process(lease, ["/bin/sh", "-c", run.job], grace=GRACE)
                await client.propose(Finish(lease.id, exit_code))

    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, asyncio.current_task().cancel)
    with suppress(asyncio.CancelledError):
        async with aio.ApplicationClient(application) as client:
            print(flush=True)
            await aio.while_leased(client, work)


def with_blocking_calls():
    def work(lease):
        while True:
            client.wait_until(HasWork())
            if run := client.propose(Claim(lease.id, NAME)):
                exit_code = blocking.run_process(lease, ["/bin/sh", "-c", run.job], grace=GRACE)
                client.propose(Finish(lease.id, exit_code))

    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with blocking.ApplicationClient(application) as client, suppress(KeyboardInterrupt):
        print(flush=True)
        blocking.while_leased(client, work)


if __name__ == "__main__":
    globalLogBeginner.beginLoggingTo([textFileLogObserver(sys.stderr)], redirectStandardIO=False)
    match NAME:
        case "twisted":
            react(with_twisted)
        case "asyncio":
            asyncio.run(with_asyncio())
        case "blocking":
            with_blocking_calls()
