"""Checks invariants across all the statuses that the nodes report over time."""

from __future__ import annotations

from typing import Any

from tests.kits.real_nodes.local_cluster import LocalCluster
from tests.kits.real_nodes.turns import check_turns
from tests.kits.system import ClusterFailed

from ._http import HttpClient, NoResponse
from ._keys import Keys

__all__ = ["StatusMonitor", "Violation"]


class Violation(ClusterFailed):
    """The cluster has violated one of its guarantees."""


class StatusMonitor:
    """Fetches the statuses of nodes, and checks that they do not contradict each other."""

    def __init__(self, http: HttpClient, cluster: LocalCluster, keys: Keys) -> None:
        self._keys = keys
        self._http = http
        self._cluster = cluster
        self._leaders: dict[int, int] = {}
        self._digests: dict[int, tuple[int, str]] = {}
        self._terms: dict[int, int] = {}
        self.statuses = 0
        self.judges_turns = False
        """Whether a long turn of an event loop is a failure; see :mod:`tests.kits.real_nodes.turns`."""

    @property
    def terms(self) -> int:
        """The highest term that was seen."""
        return max(self._terms.values(), default=0)

    async def status(self, node_id: int, timeout: float = 10.0) -> dict[str, Any]:
        """Fetch a node's status, and check it against all earlier ones.

        :raises NoResponse: if the node does not return a status.
        :raises Violation: if the status contradicts an earlier one.
        """
        # Requests may overlap, so compare only with the terms that were seen before this one was sent.
        term = self._terms.get(node_id, 0)
        response = await self._http.call(node_id, "GET", "/v1/status", timeout=timeout)
        if response.code != 200:
            raise NoResponse(f"node {node_id} responded with {response.code}")
        status: dict[str, Any] = response.value
        self._observe(status, term)
        return status

    def _observe(self, status: dict[str, Any], term: int) -> None:
        self.statuses += 1
        if self.judges_turns:
            check_turns(status)
        node_id = status["id"]
        for leader in {status["leader_id"], node_id if status["role"] == "leader" else None} - {None}:
            other = self._leaders.setdefault(status["term"], leader)
            if other != leader:
                raise Violation(f"term {status['term']} has two leaders, {other} and {leader}, says node {node_id}")
        if status["term"] < term:
            raise Violation(f"node {node_id} fell back from term {term} to {status['term']}")
        if not status["last_applied"] <= status["commit_index"] <= status["last"]["index"]:
            raise Violation(
                f"node {node_id}: {status['last_applied']} applied, {status['commit_index']} committed, {status}"
            )
        if contents := self._keys.contents(status):
            owner, value = self._digests.setdefault(status["last_applied"], (node_id, contents.digest))
            if value != contents.digest:
                raise Violation(
                    f"at index {status['last_applied']} nodes {owner} and {node_id} have different contents"
                )
        self._terms[node_id] = max(self._terms.get(node_id, 0), status["term"])
