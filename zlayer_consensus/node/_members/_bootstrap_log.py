"""How often a node without a cluster asks the others, and what it logs while it waits for them."""

from __future__ import annotations

from collections.abc import Iterable

from .._base._context import NodeContext, Part
from .._base._log_limit import LogLimit

RETRY_FROM = 0.1
RETRY_TO = 1.0
_FIRST_LOG_AFTER = 3.0
"""Seconds before the first log line about a wait: members that start together need a moment."""


class WaitLog(Part):
    """The log lines of one wait, which begins now.

    :param whom: whom this node waits for.
    """

    def __init__(self, node: NodeContext, whom: str) -> None:
        super().__init__(node)
        self._whom = whom
        self._limit = LogLimit(self._clock.seconds(), _FIRST_LOG_AFTER)

    def log(self, reasons: Iterable[str]) -> None:
        """Log why this node still waits, once the wait is long enough."""
        now = self._clock.seconds()
        reason = "; ".join(reasons)
        if self._limit.should_log(now, reason):
            self._log.warn(
                "node {node} has waited for {whom} for {seconds:.0f} s: {reason}",
                node=self._me.node_id,
                whom=self._whom,
                seconds=now - self._limit.since,
                reason=reason,
            )
