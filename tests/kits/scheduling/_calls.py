"""The calls of the workers. The ledger has to know each command before it is applied."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from twisted.internet.defer import Deferred

from zlayer_consensus import Calls, ConsensusNode
from zlayer_consensus.client import ApplicationClient

Announce = Callable[[Any], bool]
"""Is called with each command, and returns whether that may be sent. If not, its call never ends."""


class RemoteCalls(ApplicationClient[Any, Any]):
    """The real client. It is killed, and never closed."""

    def __init__(self, announce: Announce, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self._announce = announce

    def propose(self, command: Any, /, **options: Any) -> Deferred[Any]:
        return super().propose(command, **options) if self._announce(command) else Deferred()


class LocalCalls(Calls[Any, Any]):
    """The node in the worker's own process."""

    def __init__(self, announce: Announce, node: ConsensusNode) -> None:
        self.clock = node.clock
        self._announce = announce
        self._node = node

    def propose(self, command: Any, /, **options: Any) -> Deferred[Any]:
        return self._node.propose(command, **options) if self._announce(command) else Deferred()

    def wait_until(self, query: Any, /, **options: Any) -> Deferred[Any]:
        return self._node.wait_until(query, **options)
