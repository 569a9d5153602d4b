"""
Nodes are killed, suspended, stopped, restarted, added and removed at random, and leadership is transferred.

Clients run meanwhile. The writers and some readers share one client, which batches their calls. The other
readers send requests to any node directly. Every key has one writer, which increments it. So a linearizable read must
return at least the last value that was acknowledged or read before it started, and at most the last value that was
sent. A key's version shows whether a write was applied twice. Pairs of keys are written by one command, and must be
equal in every scan. The nodes' statuses must show at most one leader per term, and the same contents at each index.

``python -m tests.acceptance.torture --seconds 120 --seed 1``

With ``--transport quic --loss 0.03``, the nodes are 80 ms apart, and their links lose packets. That needs root.
"""

from __future__ import annotations

import argparse
import os
import sys
import time
from collections import Counter
from collections.abc import Coroutine, Sequence
from functools import partial
from typing import Any

from tests.kits.applications.keys import Entry, Get, Put
from tests.kits.network.wan import MISSING, Link, Wan, WanCluster
from tests.kits.system import ClusterFailed
from zlayer_consensus import aio, blocking
from zlayer_consensus._config.tables import TRANSPORTS
from zlayer_consensus.client import ApplicationClient

from ._clients import RETRYABLE, Client, Register, content
from ._drivers import DRIVERS, WithDeferreds
from ._harness import SHORT_TIMEOUTS, WAIT_TIMEOUT, Harness, run_concurrently, run_scenario
from ._http import NoResponse
from ._keys import APPLICATION, Keys, PutAll
from ._members import Members
from ._monitor import Violation

__all__ = ["RAFT", "Torture", "main", "make_parser", "run_with_options"]

# Snapshots, purges and catching up by snapshot are part of it.
RAFT = {
    **SHORT_TIMEOUTS,
    "snapshot_logs_since_last": 300,
    "max_in_snapshot_log_to_keep": 30,
    "_snapshot_chunk_bytes": 65536,
    "method_timeout": WAIT_TIMEOUT,  # a method goes on using up its time while its process is suspended
}
# The WAN profile multiplies these by four.
_WAN_TIMEOUTS = {"election_timeout_min_ms": 250, "election_timeout_max_ms": 500, "heartbeat_interval_ms": 50}
_QUERIES = ("", "", "?forward=no", "?timeout=2", "?stale=yes")


class Torture:
    """Injects random faults while clients write and read.

    :param seconds: how long faults are injected.
    :param writers: the number of writers of single keys, and also of pairs.
    :param readers: the number of readers, which read any key at any node.
    :param nodes: how many nodes there are at first.
    :param churn: whether members come and go.
    :param driver: that of the shared client.
    """

    intended_bug = ""
    """A text in the log before each traceback that the application causes on purpose."""

    def __init__(
        self,
        harness: Harness,
        seconds: float,
        *,
        writers: int = 6,
        readers: int = 8,
        nodes: int = 3,
        churn: bool = False,
        driver: str = "twisted",
    ) -> None:
        self._harness = harness
        self._seconds = seconds
        self._members = Members(harness, nodes)
        self._churn = churn
        self._driver = driver
        self._keys = [[Register(f"key/{name}/{number}") for number in range(5)] for name in range(writers)]
        self._pairs = [(Register(f"pair/{name}/a"), Register(f"pair/{name}/b")) for name in range(writers)]
        self._readers = readers
        self._counts: Counter[str] = Counter()
        self._last_ack = 0.0
        self._longest = 0.0

    async def run(self) -> None:
        """Run the scenario."""
        harness = self._harness
        await harness.start(len(self._members.ids))
        self._last_ack = time.monotonic()
        found = await self._run_clients()
        await harness.stop(harness.running)
        harness.check_logs(besides=self._members.removed, bug=self.intended_bug)
        harness.report(
            f"{dict(self._counts)}; {harness.monitor.statuses} statuses up to term {harness.monitor.terms}; "
            f"longest time without an acknowledged write {self._longest:.1f} s; {found}"
        )

    async def _run_clients(self) -> str:
        """Run the clients during the faults, and check the state at every node; return a summary of that."""
        harness = self._harness
        addresses = [node.client_address for node in harness.cluster.nodes.values()]
        client = self._make_client(addresses)
        await run_concurrently(
            [
                self._inject_faults(),
                self._poll_statuses(),
                *(self._write(client, each) for each in self._keys),
                *(self._write_pairs(client, each) for each in self._pairs),
                *(self._read_in_batches(client) for _ in range(self._readers)),
                *(self._read() for _ in range(self._readers)),
            ]
        )
        await client.close()
        await harness.cluster.wait_ready(self._members.ids, timeout=WAIT_TIMEOUT)
        registers = [register for keys in (*self._keys, *self._pairs) for register in keys]
        for node_id in harness.running:
            for register in registers:
                await Client(harness).read(register, node_id)
        index, digest = await harness.wait_for_agreement()
        return f"{digest} at index {index}"

    # The shared client. A subclass replaces these for another application.

    def _make_client(self, addresses: list[str]) -> Any:
        reactor = self._harness.reactor
        if self._driver == "twisted":
            return ApplicationClient(reactor, APPLICATION, addresses)
        module = aio if self._driver == "asyncio" else blocking
        return WithDeferreds(reactor, self._driver, module.ApplicationClient(APPLICATION, addresses))

    async def _put(self, client: Any, put: Put) -> int:
        return int(await client.propose(put, timeout=WAIT_TIMEOUT))

    async def _put_all(self, client: Any, puts: list[Put]) -> list[int]:
        return list(await client.propose(PutAll(puts), timeout=WAIT_TIMEOUT))

    async def _get(self, client: Any, key: str) -> Entry | None:
        found: Entry | None = await client.query(Get(key.encode()), timeout=WAIT_TIMEOUT)
        return found

    # Clients

    def _acknowledged(self, registers: Sequence[Register], versions: Sequence[int]) -> None:
        for register, version in zip(registers, versions, strict=True):
            if version != register.issued:
                raise Violation(f"{register.key} was set to {register.issued}, and has the version {version}")
            register.acknowledged = register.issued
        self._count_write()

    def _count_write(self) -> None:
        now = time.monotonic()
        self._longest = max(self._longest, now - self._last_ack)
        self._last_ack = now
        self._counts["write"] += 1

    def _size(self) -> int:
        return self._harness.random.choice([50, 500, 5_000, 20_000, 70_000])

    async def _write(self, client: Any, registers: list[Register]) -> None:
        while not self._harness.finished:
            register = self._harness.random.choice(registers)
            put = self._next_put(register, self._size())
            self._acknowledged([register], [await self._put(client, put)])

    async def _write_pairs(self, client: Any, pair: tuple[Register, Register]) -> None:
        while not self._harness.finished:
            size = self._size()
            puts = [self._next_put(each, size) for each in pair]
            self._acknowledged(pair, await self._put_all(client, puts))

    def _next_put(self, register: Register, size: int) -> Put:
        register.issued += 1
        return Put(register.key.encode(), content(register.key, register.issued, size))

    async def _read_in_batches(self, client: Any) -> None:
        harness = self._harness
        while not harness.finished:
            register = harness.random.choice(harness.random.choice(self._keys))
            floor = register.floor
            register.check_read(await self._get(client, register.key), floor, "the shared client")
            self._counts["read in a batch"] += 1
            await harness.sleep(0.02)

    async def _read(self) -> None:
        harness, client = self._harness, Client(self._harness)
        while not harness.finished:
            node_id = harness.random.choice(self._members.ids)
            register = harness.random.choice(harness.random.choice(self._keys))
            query = harness.random.choice(_QUERIES)
            try:
                if harness.random.random() < 0.3:
                    served = await self._read_pair(client, node_id, query)
                else:
                    # Longer than any suspension, because the responses after resuming are the interesting ones.
                    served = await client.get(register, node_id, query, timeout=8)
            except NoResponse:
                self._counts["no response"] += 1
                await harness.sleep(0.05)
            else:
                self._counts["read" if served else f"read refused {client.refusal}"] += 1
                await harness.sleep(0.005 if served else 0.05)

    async def _read_pair(self, client: Client, node_id: int, query: str) -> bool:
        pair = self._harness.random.choice(self._pairs)
        floors = [register.floor for register in pair]
        keys = self._harness.keys
        response = await self._harness.http.send(node_id, keys.scan(pair[0].key, len(pair), query), timeout=8)
        where = f"node {node_id}, scan{query} from {pair[0].key}"
        if response.code in RETRYABLE - {504}:
            client.refusal = f"{response.code} {response.error}"
            return False
        if response.code != 200:
            raise ClusterFailed(f"{where}: {response.code} {response.body!r}")
        found = {entry.key.decode(): entry for entry in keys.entries_in(response)}
        versions = set()
        for register, floor in zip(pair, floors, strict=True):
            entry = found.get(register.key)
            if "stale" in query:
                register.check_stale_read(entry, where)
            else:
                register.check_read(entry, floor, where)
            versions.add(entry.version if entry else 0)
        if len(versions) != 1:
            raise Violation(f"{where}: a command was only partly visible: {versions}")
        return True

    # Monitoring

    async def _poll_statuses(self) -> None:
        harness = self._harness
        while not harness.finished:
            for node_id in harness.running:
                try:
                    await harness.monitor.status(node_id, timeout=2)
                except NoResponse:
                    self._counts["no status"] += 1
            await harness.sleep(0.05)

    # Faults

    async def _inject_faults(self) -> None:
        harness = self._harness
        end = time.monotonic() + self._seconds
        await harness.until(lambda: self._counts["write"] > 20, "the first writes")
        actions = {
            self._kill_one: 4,
            self._kill_some: 1,
            self._pause_one: 4,
            self._pause_some: 1,
            self._stop_one: 2,
            self._transfer: 4,
            self._idle: 2,
        }
        if self._churn:
            actions[self._add_or_remove_member] = 4
        while time.monotonic() < end:
            (action,) = harness.random.choices(list(actions), list(actions.values()))
            await action()
            harness.check_running()
        # Writes must succeed again after the last fault.
        done = self._counts["write"]
        await harness.until(lambda: self._counts["write"] > done + 20, "writes after the last fault")
        harness.finished = True

    def _random_members(self, number: int) -> list[int]:
        return self._harness.random.sample(self._members.ids, number)

    async def _target(self) -> int:
        """Return the leader half of the time, and otherwise any node."""
        harness = self._harness
        if harness.random.random() < 0.5:
            for node_id in harness.running:
                try:
                    status = await harness.monitor.status(node_id, timeout=2)
                except NoResponse:
                    continue
                # The node may still report a leader that has just been removed.
                if status["leader_id"] in self._members.ids:
                    return int(status["leader_id"])
        return self._random_members(1)[0]

    async def _kill_and_restart(self, nodes: list[int]) -> None:
        harness = self._harness
        self._report(f"kill {nodes}")
        harness.kill(nodes)
        await harness.sleep(harness.random.choice([0, 0.3, 1, 3]))
        harness.restart(nodes)
        # Do not always wait, so that the next fault can hit nodes that are still recovering.
        if harness.random.random() < 0.7:
            await harness.cluster.wait_ready(nodes, timeout=WAIT_TIMEOUT)

    async def _kill_one(self) -> None:
        await self._kill_and_restart([await self._target()])

    async def _kill_some(self) -> None:
        await self._kill_and_restart(self._random_members(self._harness.random.randint(2, len(self._members.ids))))

    async def _stop_one(self) -> None:
        node_id = await self._target()
        self._report(f"stop {node_id} gracefully")
        await self._harness.stop([node_id])
        self._harness.restart([node_id])

    async def _pause(self, nodes: list[int]) -> None:
        harness = self._harness
        self._report(f"freeze {nodes}")
        for node_id in nodes:
            harness.pause(node_id)
        await harness.sleep(harness.random.choice([0.2, 0.8, 2, 5]))
        for node_id in nodes:
            harness.unpause(node_id)
            await harness.sleep(harness.random.choice([0, 0, 0.3]))

    async def _pause_one(self) -> None:
        await self._pause([await self._target()])

    async def _pause_some(self) -> None:
        await self._pause(self._random_members(self._harness.random.randint(2, len(self._members.ids))))

    async def _transfer(self) -> None:
        harness = self._harness
        body = harness.random.choice([{}, {"target": self._random_members(1)[0]}])
        self._report(f"transfer {body}")
        try:
            response = await harness.http.post(self._random_members(1)[0], "/v1/transfer", body, timeout=10)
        except NoResponse:
            return
        self._counts[f"transfer {response.code}"] += 1
        if response.code not in RETRYABLE | {200, 409}:
            raise ClusterFailed(f"transfer {body}: {response.code} {response.body!r}")

    async def _add_or_remove_member(self) -> None:
        members = self._members
        if members.may_grow and (not members.may_shrink or self._harness.random.random() < 0.5):
            self._report(f"add a node to {members.ids}")
            await members.grow()
        else:
            node_id = await self._target()
            self._report(f"remove {node_id} of {members.ids}")
            await members.shrink(node_id)

    async def _idle(self) -> None:
        await self._harness.sleep(self._harness.random.uniform(0.2, 2))

    def _report(self, text: str) -> None:
        self._harness.report(f"{text} (term {self._harness.monitor.terms}, {self._counts['write']} writes)")


def make_parser(description: str | None) -> argparse.ArgumentParser:
    """Return a parser for the options of every torture."""
    parser = argparse.ArgumentParser(description=description, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seconds", type=float, default=120)
    parser.add_argument("--nodes", type=int, default=3)
    parser.add_argument("--churn", action="store_true", help="members come and go, too")
    parser.add_argument("--driver", choices=DRIVERS, default="twisted", help="how the shared client is run")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--transport", choices=TRANSPORTS, default="stream", help="how the nodes call each other")
    parser.add_argument("--loss", type=float, help="use a simulated WAN that loses this fraction of packets")
    return parser


def run_with_options(options: argparse.Namespace, kind: type[Torture], keys: Keys, application: str = "") -> int:
    """Run a kind of torture, and return the exit code."""
    if options.loss is not None and (MISSING or options.churn):
        sys.exit(MISSING or "the simulated WAN has a fixed number of hosts, so --loss excludes --churn")

    def scenario(harness: Harness) -> Coroutine[Any, Any, None]:
        return kind(harness, options.seconds, nodes=options.nodes, churn=options.churn, driver=options.driver).run()

    deadline = 900 + 3 * options.seconds
    run = partial(
        run_scenario, "torture", scenario, seed=options.seed, deadline=deadline, keys=keys, application=application
    )
    if options.loss is None:
        os.environ["ZCONSENSUS_NODE__TRANSPORT"] = options.transport
        return run(raft=RAFT)
    with Wan(Link(loss=options.loss), options.nodes) as wan:
        code = run(
            raft={**RAFT, **_WAN_TIMEOUTS}, make_cluster=partial(WanCluster, wan=wan, transport=options.transport)
        )
        sent = wan.counters()
    print(f"the links: {dict(sent)}")
    if options.transport == "quic" and sent["udp_bytes"] < sent["tcp_bytes"] / 2:
        print("FAILED: the nodes have hardly used QUIC", file=sys.stderr)
        return 1
    return code


def main() -> int:
    """Run the scenario at full length."""
    return run_with_options(make_parser(__doc__).parse_args(), Torture, Keys())


if __name__ == "__main__":
    sys.exit(main())
