"""``python -m benchmarks.contrib._client_load CLIENT HOST PORT``: a program that uses one client library.

For each line ``[method, calls at a time, seconds]`` of its input, it makes calls, and prints what it has measured. It
also runs in the environments of other clients, so it imports a library only when it uses it.
"""

from __future__ import annotations

import asyncio
import json
import sys
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from importlib import import_module
from itertools import cycle
from threading import Barrier
from typing import Any

_KEYS = [b"bench-%03d" % number for number in range(256)]
_VALUE = b"0123456789" * 10
_ARGUMENTS: dict[str, list[tuple[bytes, ...]]] = {
    "put": [(key, _VALUE) for key in _KEYS],
    "get": [(key,) for key in _KEYS],
}


class _Run:
    """One measurement, in which ``count`` callers share a client."""

    def __init__(self, client: Any, line: str) -> None:
        name, self.count, self._seconds = json.loads(line)
        self._method = getattr(client, name)
        self._arguments = cycle(_ARGUMENTS.get(name, [()]))
        self._latencies: list[float] = []
        self.start()

    def start(self) -> None:
        self._started, self._cpu = time.perf_counter(), time.process_time()

    def _calls(self) -> Iterator[tuple[bytes, ...]]:
        """Yield the arguments of one caller's calls, at least one, and note how long each takes."""
        while True:
            started = time.perf_counter()
            yield next(self._arguments)
            now = time.perf_counter()
            self._latencies.append(now - started)
            if now >= self._started + self._seconds:
                return

    async def call(self) -> None:
        for arguments in self._calls():
            await self._method(*arguments)

    def call_blocking(self, ready: Barrier) -> None:
        ready.wait()
        for arguments in self._calls():
            self._method(*arguments)

    def report(self) -> None:
        seconds, cpu = time.perf_counter() - self._started, time.process_time() - self._cpu
        print(json.dumps({"seconds": seconds, "cpu": cpu, "latencies": self._latencies}), flush=True)


def with_asyncio(connect: Callable[[], Any]) -> None:
    """Call the methods of the client that ``async with connect()`` gives, until the input ends."""

    async def serve() -> None:
        async with connect() as client:
            while line := await asyncio.to_thread(sys.stdin.readline):
                run = _Run(client, line)
                await asyncio.gather(*(run.call() for _ in range(run.count)))
                run.report()

    asyncio.run(serve())


def with_twisted(connect: Callable[[Any], Any]) -> None:
    """The same in Twisted; ``connect`` gets the reactor."""
    from twisted.internet import defer, task, threads

    async def serve(reactor: Any) -> None:
        async with connect(reactor) as client:
            while line := await threads.deferToThread(sys.stdin.readline):
                run = _Run(client, line)
                await defer.gatherResults([defer.Deferred.fromCoroutine(run.call()) for _ in range(run.count)])
                run.report()

    task.react(serve)


def with_threads(connection: Any) -> None:
    """The same in threads, with the client that ``with connection`` gives."""
    with connection as client:
        for line in sys.stdin:
            run = _Run(client, line)
            ready = Barrier(run.count, run.start)  # starting the threads is not measured
            with ThreadPoolExecutor(run.count) as threads:
                list(threads.map(run.call_blocking, [ready] * run.count))
                run.report()


def main(name: str, host: str, port: str) -> None:
    """Use the client of this name until the input ends."""
    address = f"{host}:{port}"
    match name:
        case "aio.KeyValueClient":
            from zlayer_consensus.contrib.kv import aio

            with_asyncio(lambda: aio.KeyValueClient([address]))
        case "blocking.KeyValueClient":
            from zlayer_consensus.contrib.kv import blocking

            with_threads(blocking.KeyValueClient([address]))
        case "aetcd":
            with_asyncio(lambda: import_module("aetcd").Client(host, int(port)))
        case "etcd3":
            with_threads(import_module("etcd3").client(host, int(port)))


if __name__ == "__main__":
    main(*sys.argv[1:])
