"""Counts the calls of an application's methods, and reports those that raise exceptions."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator
from typing import Any, Final

from msgspec import structs
from twisted.python.failure import Failure

from ..._encoding.raft_types import Call
from ..._util.admission import RefusalLog
from ...status import MethodStatus, Status
from .._context import NodeContext
from .._problems import CALLS_FAIL, Found
from .._replies import call_failed

_SHOWN_SECONDS: Final = 600.0
"""For so long after its last exception, a method is reported as a problem."""


def method_name(call: Any) -> str:
    """Return the name of a call's method, or at the lower level that of its class."""
    return str(call.method.name if isinstance(call, Call) else type(call).__qualname__)


class MethodCounts:
    """The calls since the node's start. For a state machine of the lower level, only those that fail are counted."""

    def __init__(self, node: NodeContext) -> None:
        self._node = node
        self._methods = defaultdict[str, MethodStatus](MethodStatus)
        self._failed_at: dict[str, float] = {}
        self._logs = defaultdict[str, RefusalLog](lambda: RefusalLog(node.log, node.clock.seconds))
        node.lifecycle.problems.add_check(self._find_problems)

    def called(self, method: str, seconds: float, is_refused: bool) -> None:
        """Count a call, whatever its outcome."""
        counts = self._methods[method]
        counts.calls += 1
        counts.seconds += seconds
        counts.refused += is_refused

    def failed(self, method: str, error: BaseException, *, is_replayed: bool = False) -> None:
        """Count the exception of a call, and log it unless that was done recently."""
        counts, name = self._methods[method], type(error).__name__
        counts.failed += 1
        counts.exception, counts.text = name, call_failed(error).text
        counts.failed_at_ms = int(self._node.wall_clock() * 1000)
        if not is_replayed:
            self._failed_at[method] = self._node.clock.seconds()
        text = "At node {node}, a call of {method} has failed with {reason}"
        self._logs[method].log(text, node=self._node.me.node_id, method=method, reason=name, log_failure=Failure(error))

    def metrics(self) -> dict[str, MethodStatus]:
        """Return a copy of the counts, by method."""
        return {name: structs.replace(counts) for name, counts in self._methods.items()}

    def _find_problems(self, _status: Status) -> Iterator[Found]:
        for method, at in self._failed_at.items():
            if self._node.clock.seconds() < at + _SHOWN_SECONDS:
                counts = self._methods[method]
                often = "once" if counts.failed == 1 else f"{counts.failed} times"
                yield Found(CALLS_FAIL, f"has seen {method} fail {often}, last with {counts.exception}", method)
