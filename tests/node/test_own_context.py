"""What a node calls by itself does not depend on the context variables of the code that happens to drive it."""

from __future__ import annotations

import decimal
import subprocess
import sys
import tempfile
from collections import defaultdict
from collections.abc import AsyncIterator, Iterator
from contextvars import ContextVar, copy_context
from dataclasses import dataclass
from decimal import ROUND_HALF_UP, Decimal
from typing import Any

import pytest
from twisted.trial.unittest import SynchronousTestCase
from zope.interface import implementer

import zlayer_consensus as zc
from tests.kits.simulated_nodes.node_cluster import ChunkedMachine, NodeCluster
from tests.kits.system import child_environment, free_ports
from zlayer_consensus.storage import ApplyContext, IStateDigest, IStateTimers, IStateVersions

TENANT = ContextVar("tenant", default="nobody")
ON_ASYNCIO = """
import asyncio, sys
from decimal import ROUND_HALF_UP, Decimal, localcontext
from twisted.internet import asyncioreactor
asyncioreactor.install(asyncio.new_event_loop())
from twisted.internet import defer, task
import zlayer_consensus as zc

def apply(state, command):
    state.append(str(round(Decimal("0.125"), 2)))

async def main(reactor):
    async def work():
        with localcontext(rounding=ROUND_HALF_UP):
            for number in range(200):
                await services[number % 3].node.propose(number).asFuture(asyncio.get_running_loop())

    members = {number: f"127.0.0.1:{port}" for number, port in enumerate(sys.argv[1:], 1)}
    application = zc.Application(lambda: zc.FunctionStateMachine([], apply))
    services = [zc.node_service(each, members, f"data{each}", application, reactor=reactor) for each in members]
    for each in services:
        each.startService()
    for each in services:
        await each.node.wait.ready()
    await defer.Deferred.fromFuture(asyncio.ensure_future(work()))
    print(*{value for each in services for value in await each.node.read_state(list)})
    await defer.gatherResults([each.stopService() for each in services])

task.react(main)
"""


def context() -> tuple[str, str]:
    return str(round(Decimal("0.125"), 2)), TENANT.get()


def change_context() -> None:
    decimal.getcontext().rounding = ROUND_HALF_UP
    TENANT.set("anna")


@dataclass(frozen=True)
class Ask(zc.Query[None]):
    pass


@implementer(IStateTimers, IStateDigest, IStateVersions)
class Recording(ChunkedMachine):
    """Each method records its context, and then changes it."""

    digest_kind = "constant"

    def __init__(self, seen: dict[str, set[tuple[str, str]]]) -> None:
        super().__init__()
        self.seen = seen

    def record(self, name: str) -> None:
        self.seen[name].add(context())

    def apply(self, command: Any, context: ApplyContext) -> Any:
        self.record("apply")
        change_context()
        self.state["due"] = context.elapsed_ms

    def next_timer(self) -> int | None:
        self.record("next_timer")
        return self.state.get("due")

    def on_timer(self, context: ApplyContext) -> None:
        self.record("on_timer")
        self.state["due"] = None

    def on_version(self, context: ApplyContext) -> None:
        self.record("on_version")

    def state_digest(self) -> bytes:
        self.record("state_digest")
        return b"digest"

    def snapshot(self, version: int = 1) -> Iterator[bytes]:
        self.record("snapshot")
        for chunk in super().snapshot(version):
            yield chunk
            self.record("a chunk")

    async def restore(self, chunks: AsyncIterator[bytes]) -> None:
        await super().restore(chunks)
        self.record("restore")


class OwnContextTests(SynchronousTestCase):
    def test_functions_of_the_application_see_neither_the_callers_context_nor_each_others(self) -> None:
        seen: dict[str, set[tuple[str, str]]] = defaultdict(set)
        record = Recording(seen).record
        cluster = NodeCluster(self, max_in_snapshot_log_to_keep=0, digest_interval=0.5)
        cluster.make_machine = lambda: zc.MemStateMachine(Recording(seen))

        async def work(*_: object) -> None:
            record("while_leader")

        def command_version(_command: object) -> int:
            record("command_version")
            return 1

        cluster.application = zc.Application(
            lambda: Recording(seen),
            query=lambda _state, _query: record("query"),
            check_command=lambda _state, _command, _quota: record("check_command"),
            command_version=command_version,
            while_leader=work,
        )
        nodes = [cluster.make(node_id) for node_id in (1, 2, 3)]
        for node in nodes:
            node.on_state_change(lambda _: record("on_state_change"))
            node.on_role_change(lambda _: record("on_role_change"))
            node.repeat("recording", lambda: record("repeat"), 1.0)

        def drive() -> None:
            decimal.setcontext(decimal.getcontext().copy())
            change_context()
            for start in [node.bootstrap([cluster.member(each) for each in cluster.nodes]) for node in nodes]:
                cluster.result(start)
            leader = cluster.leader()
            cluster.isolate(cluster.followers()[0])
            for _ in range(2):
                cluster.result(leader.propose("a command"))
            cluster.result(leader.query(Ask()))
            cluster.result(leader.read_state(lambda _: record("read_state")))
            cluster.result(leader.snapshot())
            cluster.network.heal()
            cluster.run(5.0)

        copy_context().run(drive)
        # That is the number of different names that this test and Recording record: each function has been called.
        self.assertEqual(len(seen), 16, sorted(seen))
        self.assertEqual(dict(seen), {name: {("0.12", "nobody")} for name in seen})

    def test_precision_that_was_set_before_the_node_was_created_applies(self) -> None:
        cluster = NodeCluster(self)
        cluster.make_machine = lambda: zc.MemStateMachine({}, lambda _state, _command: str(Decimal(1) / 3))
        with decimal.localcontext(prec=3):
            node = cluster.bootstrap(1)
        self.assertEqual(cluster.result(node.propose("divide")), "0.333")

    @pytest.mark.slow
    def test_members_on_the_asyncio_reactor_round_alike_while_another_task_rounds_up(self) -> None:
        with tempfile.TemporaryDirectory() as directory:
            command = [sys.executable, "-c", ON_ASYNCIO, *map(str, free_ports(3))]
            ended = subprocess.run(
                command, cwd=directory, env=child_environment(), capture_output=True, text=True, timeout=60, check=False
            )
        self.assertEqual(ended.stdout.split(), ["0.12"], ended.stderr)
