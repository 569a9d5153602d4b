"""
Checks the responses that clients get: from every node, to oversized proposals, when the leader is killed, and from a
node whose data was wiped.

``python -m tests.acceptance.responses``
"""

from __future__ import annotations

import argparse
import os
import shutil
import sys
import time
from typing import Any

import attrs

from tests.kits.system import ClusterFailed

from ._clients import Client, content
from ._harness import STEADY_TIMEOUTS, WAIT_TIMEOUT, Harness, run_concurrently, run_scenario
from ._http import NoResponse, Request, Response
from ._keys import JSON, Contents, Keys
from ._monitor import Violation

__all__ = ["RAFT", "AtEveryNode", "ExactlyOnce", "TooLarge", "Wiped", "main"]

RAFT = {
    **STEADY_TIMEOUTS,
    "digest_interval": 0,
}  # no digest entries, because one check expects that the log does not grow
_LIMIT = 1544 << 10
_HEADERS_OF_RESULT = ("x-zlayer-revision", "x-zlayer-version")
"""An application that sends these has to repeat them with the result."""


def expect(condition: bool, what: str, response: Response) -> None:
    """Check a condition on a response.

    :raises Violation: if the condition is false.
    """
    if not condition:
        raise Violation(f"{what}: {response.code} {response.headers} {response.body[:300]!r}")


async def contents(harness: Harness) -> Contents:
    """Return the contents of the leader's state, after a linearizable read there."""
    leader = await harness.leader()
    response = await harness.http.send(leader, harness.keys.scan("", 1))
    expect(response.code == 200, "a scan", response)
    found = harness.keys.contents(await harness.monitor.status(leader))
    assert found is not None
    return found


class AtEveryNode:
    """Reads and writes at every node, with and without ``forward=no``."""

    def __init__(self, harness: Harness) -> None:
        self._harness = harness
        self._count = 0

    async def run(self) -> None:
        """Run the scenario."""
        harness = self._harness
        leader = await harness.leader()
        for node_id in harness.cluster.nodes:
            await self._forwarded(node_id)
            if node_id == leader:
                await self._write(node_id, "?forward=no")
                await self._read(node_id, "?forward=no")
            else:
                await self._refused(node_id, leader)
        if await harness.leader() != leader:
            raise ClusterFailed("the machine was so slow that another leader was elected meanwhile")
        harness.report(f"every node serves reads and writes; with forward=no all but node {leader} name it")

    async def _forwarded(self, node_id: int) -> None:
        await self._write(node_id, "")
        for each in self._harness.cluster.nodes:
            await self._read(each, "")
            await self._read(each, "?forward=yes")

    async def _write(self, node_id: int, query: str) -> None:
        self._count += 1
        keys = self._harness.keys
        response = await self._harness.http.send(node_id, keys.put("every", b"%d" % self._count, query))
        is_written = response.code == 200 and keys.version_in(response) == self._count
        expect(is_written, f"put{query} at node {node_id}", response)

    async def _read(self, node_id: int, query: str) -> None:
        keys = self._harness.keys
        response = await self._harness.http.send(node_id, keys.get("every", query))
        found = keys.entry_in(response, "every") if response.code == 200 else None
        expect(found is not None and found.value == b"%d" % self._count, f"get{query} at node {node_id}", response)

    async def _refused(self, node_id: int, leader: int) -> None:
        harness, keys, query = self._harness, self._harness.keys, "?forward=no"
        before = await contents(harness)
        requests = [
            keys.put("every", b"no", query),
            keys.get("every", query),
            keys.delete("every", query),
            keys.scan("", 1, query),
            keys.put_all({"every": b""}, query),
            Request("POST", f"/v1/sessions{query}", b"{}", JSON),
        ]
        responses = [await harness.http.send(node_id, each) for each in requests]
        address = harness.cluster.nodes[leader].client_address
        for response in responses:
            named = (response.headers.get("x-leader-addr"), response.error) == (address, "not_leader")
            expect(response.code == 421 and named, f"forward=no at node {node_id}", response)
        if await contents(harness) != before:
            raise Violation(f"node {node_id} refused a request that was executed anyway")


class TooLarge:
    """Proposals of 5 MB, or one byte over the limit, are refused with the limit in the error. Smaller ones succeed."""

    def __init__(self, harness: Harness) -> None:
        self._harness = harness

    async def run(self) -> None:
        """Run the scenario."""
        harness = self._harness
        before = await contents(harness)
        for node_id in harness.cluster.nodes:
            for size in (5_000_000, _LIMIT + 1):
                for query in ("", "?forward=no"):
                    request = harness.keys.put_as_body("large", bytes(size), query)
                    response = await harness.http.send(node_id, request, timeout=30)
                    attributes = response.value["attributes"] if response.code == 413 else {}
                    named = attributes.get("limit") == _LIMIT and str(_LIMIT) in response.value["message"]
                    expect(named, f"{size} bytes at node {node_id}", response)
            response = await harness.http.send(node_id, harness.keys.put_all({"key": bytes(5_000_000)}), timeout=30)
            expect(response.code == 413 and response.value["attributes"]["limit"] > 0, "5 MB in JSON", response)
        if await contents(harness) != before:
            raise Violation("a proposal was refused, but executed anyway")
        request = harness.keys.put_as_body("large", bytes(_LIMIT - 100))
        response = await harness.http.send(await harness.leader(), request, timeout=30)
        expect(response.code == 200, "a proposal just below the limit", response)
        harness.report(f"5 MB are refused at every node, and so is a byte more than {_LIMIT}")


@attrs.define
class Sent:
    """One write of one session."""

    key: str
    request: Request
    response: Response | None


class ExactlyOnce:
    """The leader is killed while many sessions have writes in flight. Each write is retried, and takes effect once."""

    def __init__(self, harness: Harness, clients: int = 24) -> None:
        self._harness = harness
        self._clients = [Client(harness) for _ in range(clients)]
        self._sent: list[Sent] = []

    async def run(self) -> None:
        """Run the scenario."""
        harness = self._harness
        await run_concurrently(client.open() for client in self._clients)
        leader = await harness.leader()
        await run_concurrently([self._kill(leader), *(self._send(name, leader) for name in range(len(self._clients)))])
        pending = sum(sent.response is None for sent in self._sent)
        await run_concurrently(self._repeat(sent, harness.running) for sent in self._sent)
        harness.restart([leader])
        await harness.cluster.wait_ready([leader], timeout=60)
        await run_concurrently(self._repeat(sent, [leader]) for sent in self._sent)
        harness.report(
            f"of {len(self._sent)} writes {pending} were in flight when node {leader} was killed; "
            "all were retried at every node, and each was executed once"
        )

    async def _kill(self, leader: int) -> None:
        harness = self._harness
        await harness.until(lambda: len(self._sent) > 5 * len(self._clients), "some writes")
        harness.kill([leader])

    async def _send(self, name: int, leader: int) -> None:
        """Write to the leader until it is dead. All these writes fit in the session's window, so all can be retried."""
        client = self._clients[name]
        for number in range(1, 61):
            client.sequence = number
            key = f"once/{name}/{number}"
            sent = Sent(key, self._harness.keys.put(key, content(key, 1)).with_headers(client.headers()), None)
            self._sent.append(sent)
            try:
                response = await self._harness.http.send(leader, sent.request)
            except NoResponse:
                return
            expect(response.code == 200, f"PUT {sent.key}", response)
            sent.response = response
            if number > 20:
                await self._harness.sleep(0.05)

    async def _repeat(self, sent: Sent, nodes: list[int]) -> None:
        response = await self._clients[0].request_with_retries(sent.request, nodes)
        expect(self._harness.keys.version_in(response) == 1, f"{sent.key} again", response)
        first = sent.response or response
        same = all(first.headers.get(name) == response.headers.get(name) for name in _HEADERS_OF_RESULT)
        expect(same and first.body == response.body, f"{sent.key} retried, whose first response was {first}", response)
        sent.response = first


class Wiped:
    """A node whose data directory was deleted waits and reports why, and the cluster stays unchanged."""

    def __init__(self, harness: Harness) -> None:
        self._harness = harness

    async def run(self) -> None:
        """Run the scenario."""
        harness = self._harness
        leader = await harness.leader()
        wiped = next(node_id for node_id in harness.running if node_id != leader)
        harness.kill([wiped])
        shutil.rmtree(os.path.join(harness.cluster.nodes[wiped].directory, "data"))
        before = await self._cluster(leader)
        for _ in range(2):
            harness.restart([wiped])
            reason = await self._reason(wiped)
            after = await self._cluster(leader)
            if after != before:
                raise Violation(f"wiped node {wiped} changed the cluster from {before} to {after}")
            harness.report(f"node {wiped} waits: {reason}")
            harness.kill([wiped])

    async def _reason(self, wiped: int) -> str:
        """Wait until a node reports that its data is missing, and return the message."""
        end = time.monotonic() + WAIT_TIMEOUT
        while True:
            try:
                response = await self._harness.http.call(wiped, "GET", "/v1/status")
                reason = str(response.value.get("not_ready"))  # a node that starts has no status yet
            except NoResponse as error:
                reason = str(error)
            if "data directory is empty" in reason:
                return reason
            self._harness.check_running()
            if time.monotonic() > end:
                raise Violation(f"wiped node {wiped} does not say that its data is missing: {reason}")
            await self._harness.sleep(0.1)

    async def _cluster(self, leader: int) -> dict[str, Any]:
        status = await self._harness.monitor.status(leader)
        cluster = {name: status[name] for name in ("role", "term", "members", "joint", "last", "commit_index")}
        return cluster | {"contents": self._harness.keys.contents(status)}


async def run(harness: Harness) -> None:
    """Run all the checks on one cluster."""
    await harness.start()
    for scenario in (AtEveryNode, TooLarge, ExactlyOnce):
        await scenario(harness).run()
    await harness.wait_for_agreement()
    harness.check_logs()
    await Wiped(harness).run()


def main(keys: Keys | None = None) -> int:
    """Run the scenario as a program."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seed", type=int, default=1)
    options = parser.parse_args()

    return run_scenario("responses", run, raft=RAFT, seed=options.seed, deadline=600, keys=keys)


if __name__ == "__main__":
    sys.exit(main())
