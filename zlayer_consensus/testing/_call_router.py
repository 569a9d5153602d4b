"""Takes the calls of a test to a node of its ``Cluster``, and waits for their results."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

from .._calls.timeouts import WAITING_FOR_STATE, check_timeout
from ..errors import CallFailed, DeadlineExceeded, NotLeader
from ..raft import ConsensusConfig
from ._calls import WAIT_SECONDS
from ._cluster_nodes import ClusterNodes
from ._cluster_plugin import plugin_for
from ._cluster_time import LEAST_STEP, ClusterTime
from ._failures import Failures


class CallRouter:
    """Finds the node for a call, and converts the call if that node runs another release."""

    def __init__(self, config: ConsensusConfig, nodes: ClusterNodes, time: ClusterTime, failures: Failures) -> None:
        self._config = config
        self._nodes = nodes
        self._time = time
        self._failures = failures

    def call_at(self, node_id: int | None, name: str, /, *args: Any, timeout: float | None, **options: Any) -> Any:
        """Call a method of a node, by default of the leader, and let time pass until it has a result."""
        is_wait = name in ("wait_until", "_next_result", "wait_for_leader")
        if name == "wait_until" and callable(args[0]):
            raise TypeError(f"wait_until takes a query; for a function such as {args[0]!r}, use advance_until")
        check_timeout(timeout, is_wait=is_wait)
        if is_wait and timeout is None:
            timeout = WAIT_SECONDS
        seconds = timeout or self._config.effective_proposal_timeout
        started = self._time.clock.seconds()
        if node_id is None and (name in ("status", "members", "snapshot") or options.get("stale")):
            with_data = [each for each, node in self._nodes.running.items() if node.cluster_id]
            node_id = self._nodes.find_leader() or min(with_data or self._nodes.running, default=1)
        elif node_id is None:
            node_id = self._time.run(self._nodes.find_leader, seconds)
            if not node_id:
                raise DeadlineExceeded(WAITING_FOR_STATE, seconds) if is_wait else NotLeader()
        if timeout != 0:
            waited = self._time.clock.seconds() - started
            if waited:
                timeout = max(LEAST_STEP, seconds - waited)
        method = partial(getattr(self._nodes.node(node_id), name), timeout=timeout, **options)
        if name == "_next_result":
            return self._next_result_at(node_id, args[0], args[1], method, seconds)
        if name not in ("propose", "query", "wait_until"):
            return self._time.wait(method(*args), seconds + self._config.effective_snapshot_timeout + 1)
        return self._send(node_id, args[0], lambda own: self._time.wait(method(own), seconds + 1))

    def _next_result_at(self, node_id: int, query: Any, known: bytes, method: Any, seconds: float) -> tuple[bytes, Any]:
        """Take a step of ``watch``. The one before may have been at another node, or before a restart."""

        def send(own: Any) -> Any:
            nonlocal known
            known, result = self._time.wait(method(own, known, is_first=True), seconds + 1)
            return result

        result = self._send(node_id, query, send)
        return known, result

    def _send(self, node_id: int, call: Any, send: Callable[[Any], Any]) -> Any:
        """Send a call to a node that may have another release, as a client would."""
        own = self._nodes.applications[self._nodes.first_id(node_id)]
        try:
            return plugin_for(own).send(call, own, self._nodes.releases, send)
        except CallFailed as error:
            raise error from self._failures.exception or error.__cause__
