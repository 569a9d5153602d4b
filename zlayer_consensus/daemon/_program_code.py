"""Starts the application's ``main`` and the dependent services when a node is ready, and ends them before it stops."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

from twisted.internet.defer import Deferred, gatherResults, maybeDeferred
from twisted.internet.task import deferLater
from twisted.logger import Logger
from twisted.python.failure import Failure

from ..errors import MainFailed
from ..node import ConsensusNode
from ._application import one_line
from ._dependents import Dependents

_MAIN_SECONDS = 5.0
"""How long a stopping node waits for ``main`` and for the dependent services. Their writes may never end, because the
last member to stop has no majority."""

_log = Logger("zlayer_consensus.daemon")


class ProgramCode:
    """The code of the program that uses a node: its ``main``, and its dependent services.

    :param on_failure: called if ``main``, or the start of a service, fails.
    """

    def __init__(
        self,
        node: ConsensusNode,
        main: Callable[[Any], object] | None,
        reactor: Any,
        on_failure: Callable[[Failure], None],
    ) -> None:
        self._node = node
        self._function = main
        self._reactor = reactor
        self._on_failure = on_failure
        self.dependents = Dependents(on_failure)
        self._main: Deferred[None] | None = None
        """The application's ``main``, once it has started."""
        self._stopping = False

    def start(self) -> None:
        """Start the services, and then ``main``, unless one of them has stopped the node."""
        if not self._stopping:
            self.dependents.startService()
        if not self._stopping and self._function is not None:
            self._main = Deferred.fromCoroutine(self._run_main(self._function)).addErrback(self._on_failure)

    async def _run_main(self, main: Callable[[Any], object]) -> None:
        """Run the application's ``main``. If it fails, stop the node, but not while that stands aside."""
        # So that ``_main`` is set if it stops the service at once, and it does not run inside a notification.
        await deferLater(self._reactor, 0)
        try:
            await maybeDeferred(main, self._node)
        except Exception as error:
            if self._stopping or self._node.metrics().stopped:
                return  # it failed because the node is stopping, and the node logs why
            _log.failure("the application's main has failed")
            if self._node.metrics().stands_aside:  # it may be the member that is right, and its vote may be needed
                _log.warn(
                    "node {id} goes on voting without its main, and stops once it agrees with a majority again",
                    id=self._node.node_id,
                )
                await self._node.wait.metrics(lambda status: not status.stands_aside)
            raise MainFailed(one_line(error)) from error

    async def stop(self) -> None:
        """End ``main`` and the services, and wait for them for a limited time."""
        self._stopping = True
        if self._main is not None or list(self.dependents):
            await self._end_in_time()
        else:
            _ = self.dependents.stopService()  # so that a child that is added from now on is not started

    async def _end_in_time(self) -> None:
        """End ``main`` and the dependent services, and give them time to clean up, for example to release locks."""
        await deferLater(self._reactor, 0)  # one of them may be what stops the service, and is still running
        ends = [in_time("a dependent service", self.dependents.stopService(), self._node.node_id, self._reactor)]
        if self._main is not None:
            ends.append(in_time("the application's main", self._main, self._node.node_id, self._reactor))
            self._main.cancel()
        await gatherResults(ends)


def in_time(name: str, ending: Deferred[Any], node_id: int, reactor: Any) -> Deferred[None]:
    """Wait for something to end. If it is late, go on without cancelling it."""
    text = "{name} has not ended within {seconds:g} s; node {id} stops without it"
    warn = partial(_log.warn, text, name=name, seconds=_MAIN_SECONDS, id=node_id)
    timer: Deferred[None] = deferLater(reactor, _MAIN_SECONDS, warn)
    _ = ending.addCallback(lambda _: timer.cancel())
    return timer.addErrback(lambda _cancelled: None)
