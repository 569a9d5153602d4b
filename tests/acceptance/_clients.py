"""Clients that check every response. Each key has a single writer that increments it, so the valid values are known."""

from __future__ import annotations

import time
from collections.abc import Collection
from hashlib import sha256
from typing import TYPE_CHECKING

import attrs

from tests.kits.applications.keys import Entry
from tests.kits.system import ClusterFailed

from ._http import NoResponse, Request, Response
from ._keys import JSON
from ._monitor import Violation

if TYPE_CHECKING:
    from ._harness import Harness

__all__ = ["RETRYABLE", "Client", "Register", "content", "number_in"]

# Statuses after which a retry of the same write in the same session may succeed.
RETRYABLE = frozenset({421, 429, 502, 503, 504})
# Seconds within which a write must be acknowledged, including retries.
_DEADLINE = 180.0


def content(key: str, number: int, size: int = 100) -> bytes:
    """Return the unique value for a key and a number."""
    head = b"%d %s " % (number, key.encode())
    seed = sha256(head).digest()
    return head + (seed * (size // len(seed) + 1))[: max(0, size - len(head))]


@attrs.define(eq=False)
class Register:
    """
    A key that its writer sets to the values numbered 1, 2, 3 and so on, so that its version equals that number.

    :param issued: the last number that was sent.
    :param acknowledged: the last number that was acknowledged.
    :param seen: the greatest number that any linearizable read has returned, at any node.
    """

    key: str
    issued: int = 0
    acknowledged: int = 0
    seen: int = 0

    @property
    def floor(self) -> int:
        """The lowest number that a linearizable read may return if it starts now."""
        return max(self.acknowledged, self.seen)

    def check_read(self, found: Entry | None, floor: int, where: str) -> None:
        """Check the result of a linearizable read. ``floor`` is the value of :attr:`floor` when the read started.

        :raises Violation: if the result is stale or was never written.
        """
        number = number_in(found.value) if found else 0
        if number < floor:
            raise Violation(f"{where}: {self.key} is {number}, when {floor} had been acknowledged or seen before")
        self.check_stale_read(found, where)
        self.seen = max(self.seen, number)

    def check_stale_read(self, found: Entry | None, where: str) -> None:
        """Check the result of a read that is allowed to be stale.

        :raises Violation: if the key never had this value and version.
        """
        if found is None:
            return
        number, version, value = number_in(found.value), found.version, found.value
        if number > self.issued:
            raise Violation(f"{where}: {self.key} is {number}, but {self.issued} is the last that was sent")
        if version != number:
            raise Violation(f"{where}: {self.key} was set {version} times to get to {number}")
        if value != content(self.key, number, len(value)):
            raise Violation(f"{where}: {self.key} has a value that was never written: {value[:80]!r}")


def number_in(value: bytes) -> int:
    """Return the number at the start of a value, or -1 if there is none."""
    number = value.partition(b" ")[0]
    return int(number) if number.isdigit() else -1


class Client:
    """A client session that retries writes until they are acknowledged, and checks the results of reads.

    :param avoid: nodes to which no writes are sent.
    :param timeout: seconds to wait for each response.
    """

    def __init__(self, harness: Harness, avoid: Collection[int] = (), timeout: float = 8.0) -> None:
        self._harness = harness
        self._avoid = frozenset(avoid)
        self._timeout = timeout
        self._session = 0
        self._cluster_id = ""
        self.retryable = RETRYABLE
        """The statuses after which a request is repeated."""
        self.sequence = 0
        self.retries = 0
        self.refusal = ""
        """The status and code with which the last read was refused."""

    async def open(self) -> None:
        """Open the session."""
        response = await self.request_with_retries(Request("POST", "/v1/sessions", b"{}", JSON))
        self._session = response.value["session"]
        self._cluster_id = response.value["cluster_id"]

    def headers(self) -> dict[str, str]:
        """Return the session headers for the current write."""
        return {
            "X-ZLayer-Cluster": self._cluster_id,
            "X-ZLayer-Session": str(self._session),
            "X-ZLayer-Sequence": str(self.sequence),
        }

    async def write(self, request: Request) -> Response:
        """Execute a write exactly once, retrying at any node as often as necessary."""
        self.sequence += 1
        return await self.request_with_retries(request.with_headers(self.headers()))

    async def put(self, register: Register, size: int = 100) -> None:
        """Set a key to its next value."""
        number = register.issued = register.issued + 1
        keys = self._harness.keys
        response = await self.write(keys.put(register.key, content(register.key, number, size)))
        if (version := keys.version_in(response)) != number:
            raise Violation(f"{register.key} was set to {number}, but its version is {version}")
        register.acknowledged = number

    async def request_with_retries(self, request: Request, only: Collection[int] | None = None) -> Response:
        """Retry a request until it succeeds. A request that is not idempotent needs session headers.

        :param only: the nodes to try; by default all running nodes.
        """
        end = time.monotonic() + _DEADLINE
        while True:
            problem = "no node runs"
            nodes = [each for each in self._harness.running if each not in self._avoid and (not only or each in only)]
            if nodes:
                node_id = self._harness.random.choice(nodes)
                try:
                    response = await self._harness.http.send(node_id, request, self._timeout)
                except NoResponse as error:
                    problem = f"node {node_id}: {error}"
                else:
                    if response.code < 400:
                        return response
                    problem = f"node {node_id}: {response.code} {response.body.decode(errors='replace').strip()}"
                    if response.code not in self.retryable:
                        raise ClusterFailed(f"{request.method} {request.path} of session {self._session}: {problem}")
            self._harness.check_running()
            self.retries += 1
            if time.monotonic() > end:
                raise ClusterFailed(
                    f"{request.method} {request.path} did not succeed within {_DEADLINE:g} s: {problem}"
                )
            await self._harness.sleep(0.05)

    async def read(self, register: Register, node_id: int) -> None:
        """Read a key linearizably from one node, retrying as often as necessary, and check the result."""
        end = time.monotonic() + _DEADLINE
        while True:
            try:
                if await self.get(register, node_id, timeout=30):
                    return
                problem = self.refusal
            except NoResponse as error:
                problem = str(error)
            self._harness.check_running()
            if time.monotonic() > end:
                raise ClusterFailed(f"node {node_id} could not read {register.key} for {_DEADLINE:g} s: {problem}")
            await self._harness.sleep(0.1)

    async def get(self, register: Register, node_id: int, query: str = "", timeout: float = 8.0) -> bool:
        """Read a key from one node without retrying, and check the result. Return False if the read is refused.

        :raises NoResponse: if the node does not respond.
        """
        keys, floor = self._harness.keys, register.floor
        response = await self._harness.http.send(node_id, keys.get(register.key, query), timeout)
        where = f"node {node_id}, get{query}"
        if response.code in RETRYABLE - {504}:
            self.refusal = f"{response.code} {response.error}"
            return False
        if not keys.is_result(response):
            raise ClusterFailed(f"{where}: {register.key}: {response.code} {response.body.decode(errors='replace')}")
        found = keys.entry_in(response, register.key)
        if "stale" in query:
            register.check_stale_read(found, where)
        else:
            register.check_read(found, floor, where)
        return True
