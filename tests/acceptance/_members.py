"""Adds and removes members while a scenario runs."""

from __future__ import annotations

import json
import time
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from tests.kits.system import ClusterFailed

from ._clients import RETRYABLE
from ._http import NoResponse, Response

if TYPE_CHECKING:
    from ._harness import Harness

__all__ = ["Members"]

Roles = dict[int, str]

_MIN_VOTERS, _MAX_VOTERS = 3, 5
# Seconds within which a change must succeed, including retries.
_DEADLINE = 180.0
# These refusals are temporary: for example, nodes that have just started do not count as reachable yet.
_TEMPORARY_REASONS = frozenset({"in_progress", "not_ready", "not_caught_up", "quorum_at_risk"})


class Members:
    """The intended set of voters of a cluster.

    :param count: the initial number of voters.
    """

    def __init__(self, harness: Harness, count: int) -> None:
        self._harness = harness
        self.ids = list(range(1, count + 1))
        self.removed: list[int] = []

    async def grow(self) -> int:
        """Start a node, make it a voter, and return its id."""
        harness = self._harness
        node = harness.cluster.add_node()
        await harness.cluster.wait_live([node.node_id], timeout=_DEADLINE)
        value: dict[str, Any] = {
            "id": node.node_id,
            "peer_address": node.peer_address,
            "client_address": node.client_address,
        }
        auto_promote = harness.random.random() < 0.3
        if auto_promote:
            value["auto_promote"] = True

        def is_voter(roles: Roles) -> bool:
            return roles.get(node.node_id) == "voter"

        await self._change("POST", "/v1/members", value, lambda roles: node.node_id in roles)
        if not auto_promote:
            await self._change("POST", f"/v1/members/{node.node_id}/promote", {}, is_voter)
        end = time.monotonic() + _DEADLINE
        while not await self._holds(is_voter):
            if time.monotonic() > end:
                raise ClusterFailed(f"node {node.node_id} did not become a voter within {_DEADLINE:g} s")
            await harness.sleep(0.2)
        self.ids.append(node.node_id)
        return node.node_id

    async def shrink(self, node_id: int) -> None:
        """Remove a node, and wait for it to exit by itself."""
        harness = self._harness
        harness.expect_exit(node_id)
        self.ids.remove(node_id)
        self.removed.append(node_id)
        await self._change("DELETE", f"/v1/members/{node_id}", None, lambda roles: node_id not in roles)
        code = await harness.wait_for_exit(node_id)
        if code != 8:
            last_line = harness.cluster.nodes[node_id].last_log_line()
            raise ClusterFailed(f"node {node_id} was removed, and ended with exit code {code}: {last_line}")

    @property
    def may_grow(self) -> bool:
        """Whether another voter may be added."""
        return len(self.ids) < _MAX_VOTERS

    @property
    def may_shrink(self) -> bool:
        """Whether a voter may be removed."""
        return len(self.ids) > _MIN_VOTERS

    async def _change(self, method: str, path: str, value: Any, is_done: Callable[[Roles], bool]) -> None:
        """
        Retry a change until it has been made. After some responses, only the list of members shows whether it was.
        """
        harness = self._harness
        end = time.monotonic() + _DEADLINE
        body = None if value is None else json.dumps(value).encode()
        while True:
            problem = await self._try_change(method, f"{path}?timeout=20", body)
            if not problem:
                return
            harness.check_running()
            if await self._holds(is_done):
                return
            if time.monotonic() > end:
                raise ClusterFailed(f"{method} {path} did not succeed within {_DEADLINE:g} s: {problem}")
            await harness.sleep(0.2)

    async def _holds(self, is_done: Callable[[Roles], bool]) -> bool:
        """Return whether any member reports roles that satisfy ``is_done``."""
        harness = self._harness
        for node_id in set(harness.running) & set(self.ids):
            try:
                response = await harness.http.call(node_id, "GET", "/v1/members", timeout=5)
            except NoResponse:
                continue
            if response.code == 200 and is_done({each["id"]: each["role"] for each in response.value["members"]}):
                return True
        return False

    async def _try_change(self, method: str, path: str, body: bytes | None) -> str:
        """Request a change once. Return the reason why it failed, or an empty string."""
        harness = self._harness
        candidates = sorted(set(harness.running) & set(self.ids))
        if not candidates:
            return "no node runs"
        node_id = harness.random.choice(candidates)
        headers = {"Content-Type": "application/json"}
        try:
            response = await harness.http.call(node_id, method, path, body, headers, 25)
        except NoResponse as error:
            return str(error)
        if response.code == 200:
            return ""
        if response.code in RETRYABLE or (response.code == 409 and _reason(response) in _TEMPORARY_REASONS):
            return f"{response.code} {response.body!r}"
        if response.code == 409 and _reason(response) in ("duplicate", "unknown_member", "tombstoned"):
            return f"it seems to be done: {response.body!r}"
        raise ClusterFailed(f"{method} {path} at node {node_id}: {response.code} {response.body!r}")


def _reason(response: Response) -> str:
    return str(response.value["attributes"].get("reason", ""))
