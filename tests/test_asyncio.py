"""Nodes in an event loop that asyncio owns, on real sockets and files."""

from __future__ import annotations

import asyncio
import os
import runpy
import signal
import tempfile
import threading
import time
from collections.abc import Coroutine
from contextlib import AsyncExitStack
from typing import Any

from aiohttp.test_utils import TestClient as HttpClient
from aiohttp.test_utils import TestServer as HttpServer
from twisted.internet import reactor as global_reactor
from twisted.internet.base import ReactorBase
from twisted.internet.defer import Deferred
from twisted.internet.task import deferLater
from twisted.trial.unittest import SynchronousTestCase

import zlayer_consensus as zc
from tests.daemon.test_node_service import COUNTER, FAST, members
from zlayer_consensus.client import ClientTls, ConsensusClient, KeyValueClient, LocalClient
from zlayer_consensus.tls import CertificateAuthority

from . import DOCS


class AsyncioTests(SynchronousTestCase):
    def setUp(self) -> None:
        temporary = tempfile.TemporaryDirectory()
        self.addCleanup(temporary.cleanup)
        self.directory = temporary.name

    def run_loop(self, story: Coroutine[Any, Any, None]) -> None:
        asyncio.run(asyncio.wait_for(story, 60))

    def test_the_aiohttp_example(self) -> None:
        example, cluster = runpy.run_path(str(DOCS / "examples" / "aiohttp_counter.py")), members(3)
        apps = [example["make_app"](n, cluster, f"{self.directory}/{n}") for n in (1, 2, 3)]

        async def story() -> None:
            loop = asyncio.get_running_loop()
            async with AsyncExitStack() as stack:
                clients = [await stack.enter_async_context(HttpClient(HttpServer(apps[0])))]
                self.assertEqual((await clients[0].post("/")).status, 503, "there is no cluster yet")
                clients += [await stack.enter_async_context(HttpClient(HttpServer(app))) for app in apps[1:]]
                for app in apps:
                    await app[example["NODE"]].wait.ready().asFuture(loop)
                self.assertEqual([await (await client.post("/")).text() for client in clients], ["1", "2", "3"])
                status = await clients[0].session.get(f"http://{cluster[1].client_address}/v1/status")
                self.assertEqual((await status.json())["id"], 2)
            for app in apps:
                self.assertIsNone(self.successResultOf(app[example["NODE"]].when_stopped()))

        self.run_loop(story())

    def test_nothing_needs_the_global_reactor(self) -> None:
        """With TLS at both listeners, a backup, and a client."""
        cluster = members(2)
        folders = CertificateAuthority(f"{self.directory}/ca").issue({"node-1": ["127.0.0.1"], "node-2": ["127.0.0.1"]})
        for name in ("callLater", "callFromThread", "addReader", "getThreadPool"):
            self.patch(global_reactor, name, None)
            self.addCleanup(delattr, global_reactor, name)

        async def story() -> None:
            loop, nodes = asyncio.get_running_loop(), []
            async with zc.asyncio_reactor() as reactor:
                for n, folder in enumerate(folders, 1):
                    own = {name: f"{folder}/{name}.pem" for name in ("certificate", "key")}
                    tls = {"peer": own | {"authority": f"{folder}/authority.pem"}, "client": own}
                    data = f"{self.directory}/{n}"
                    service = zc.node_service(n, cluster, data, COUNTER, reactor=reactor, config=FAST, tls=tls)
                    service.startService()
                    reactor.addSystemEventTrigger("before", "shutdown", service.stopService)
                    nodes.append(service.node)
                for node in nodes:
                    await node.wait.ready().asFuture(loop)
                self.assertEqual([await node.propose(1).asFuture(loop) for node in nodes], [1, 2])
                with self.assertRaises(zc.DomainError):
                    await nodes[0].propose(-1).asFuture(loop)
                with self.assertRaises(TimeoutError):
                    await asyncio.wait_for(nodes[0].wait_until(lambda _: False).asFuture(loop), 0.01)
                await nodes[0].trigger("snapshot").asFuture(loop)
                trust = ClientTls(f"{folders[0]}/authority.pem")
                client = ConsensusClient(reactor, [cluster[0].client_address], tls=trust)
                self.assertTrue((await client.status().asFuture(loop)).ready)
                await client.close().asFuture(loop)

        self.run_loop(story())

    def test_locks_and_watches(self) -> None:
        """In tasks, and in a coroutine of Twisted that a task starts."""
        cluster, example = members(1), runpy.run_path(str(DOCS / "examples" / "embedded_store.py"))
        example["main"].__globals__["print"] = lambda *_, **__: None

        async def count(client: KeyValueClient) -> None:
            loop = asyncio.get_running_loop()
            async with client.lock(b"x"):
                last = await client.get(b"count").asFuture(loop)
                await asyncio.sleep(0.01)
                await client.put(b"count", (last.value if last else b"") + b"|").asFuture(loop)

        async def count_in_twisted(client: KeyValueClient) -> None:
            async with client.lock(b"x"):
                last = await client.get(b"count")
                await client.put(b"count", (last.value if last else b"") + b"|")

        async def story() -> None:
            loop = asyncio.get_running_loop()
            async with zc.asyncio_reactor() as reactor:
                example["main"].__globals__["reactor"] = reactor
                service = zc.node_service(1, cluster, self.directory, example["store"], reactor=reactor, config=FAST)
                service.startService()
                reactor.addSystemEventTrigger("before", "shutdown", service.stopService)
                remote, local = (
                    ConsensusClient(reactor, [cluster[0].client_address]),
                    LocalClient(service.node),
                )
                await service.node.wait.ready().asFuture(loop)
                async for event in remote.watch(b"last", start_revision=1):
                    self.assertEqual(event.kv.value, b"node 1", "the application's main has run")
                    break
                async with local.lock(b"x"):
                    with self.assertRaises(TimeoutError):
                        await asyncio.wait_for(count(remote), 0.2)
                in_twisted = Deferred.fromCoroutine(count_in_twisted(remote)).asFuture(loop)
                await asyncio.gather(in_twisted, *map(count, (remote, local, remote, local)))
                self.assertEqual([each.value async for each in remote.scan()], [b"|||||", b"node 1"])
                await remote.close().asFuture(loop)

        self.run_loop(story())

    def test_timers_fire_after_the_clock_is_set_back(self) -> None:
        steps = [0.0]
        self.patch(ReactorBase, "seconds", staticmethod(lambda: time.time() + sum(steps)))

        async def story() -> None:
            async with zc.asyncio_reactor() as reactor:
                timer: Deferred[None] = deferLater(reactor, 0.01)
                steps.append(-600)
                await asyncio.wait_for(timer.asFuture(asyncio.get_running_loop()), 10)

        self.run_loop(story())

    def test_the_loop_is_as_before_after_the_block(self) -> None:
        """Also if the block is cancelled. The same loop can then run the node again."""
        cluster, counts = members(1), []

        async def serve(counted: asyncio.Event) -> None:
            loop = asyncio.get_running_loop()
            async with zc.asyncio_reactor() as reactor:
                service = zc.node_service(1, cluster, self.directory, COUNTER, reactor=reactor, config=FAST)
                service.startService()
                reactor.addSystemEventTrigger("before", "shutdown", service.stopService)
                await service.node.wait.ready().asFuture(loop)
                counts.append((await service.node.propose(1).asFuture(loop), signal.getsignal(signal.SIGTERM)))
                counted.set()
                await asyncio.Event().wait()

        async def story() -> None:
            handler, threads, files = signal.getsignal(signal.SIGTERM), set(threading.enumerate()), open_files()
            for _ in range(2):
                counted = asyncio.Event()
                task = asyncio.create_task(serve(counted))
                await counted.wait()
                task.cancel()
                await asyncio.wait([task])
                self.assertTrue(task.cancelled())
            self.assertEqual(counts, [(1, handler), (2, handler)])
            self.assertLessEqual(open_files(), files)
            self.assertEqual([each for each in set(threading.enumerate()) - threads if not each.daemon], [])

        self.run_loop(story())


def open_files() -> int:
    return len(os.listdir("/dev/fd"))
