"""The services of a program that need its node to be ready."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final, TypeGuard

from twisted.application import internet
from twisted.application.service import IService, MultiService, Service
from twisted.internet.defer import Deferred, gatherResults, maybeDeferred, succeed
from twisted.logger import Logger
from twisted.python.failure import Failure

from ..errors import ConsensusError, MainFailed

_LISTENERS: Final = internet.StreamServerEndpointService, internet.TCPServer, internet.SSLServer, internet.UNIXServer
"""The services that bind a port in ``privilegedStartService``. They have to be stopped even if they never started."""

_log = Logger("zlayer_consensus.daemon")


class Dependents(MultiService):
    """A ``MultiService`` that stops only the children whose start has succeeded. Their methods may be asynchronous.

    :param on_failure: called with a :exc:`~zlayer_consensus.errors.MainFailed` if the start of a child fails.
    """

    def __init__(self, on_failure: Callable[[Failure], object]) -> None:
        super().__init__()
        self._on_failure = on_failure
        self._starts: dict[int, Deferred[bool]] = {}
        """By the ``id`` of a child, a Deferred that says whether its start has succeeded. A child's ``running`` cannot
        be trusted, because many services never call the methods of their base class."""
        self._has_failed = False

    def addService(self, service: IService) -> None:
        """Add a child, and start it if the others have started."""
        # While ``running`` is set, the base class would start the child, and drop the result of its start.
        running = self.running
        self.running = False
        try:
            super().addService(service)
        finally:
            self.running = running
        if running:
            service.privilegedStartService()
            self._start(service)

    def startService(self) -> None:
        """Start the children in the order in which they were added, without waiting, until one fails."""
        self._start_group(self)

    def _start_group(self, group: MultiService) -> None:
        Service.startService(group)
        for child in list(group):
            if child in group.services:  # an earlier one may have removed it
                self._start(child)

    def _start(self, child: IService) -> None:
        def failed(failure: Failure) -> bool:
            if self.running:  # otherwise it has failed because the node stops
                self._has_failed = True
                _log.failure("The dependent service {name} has failed to start", failure, name=_name_of(child))
                problem = f"{type(failure.value).__name__}: {failure.value}"
                self._on_failure(Failure(MainFailed(problem, f"the service {_name_of(child)}")))
            return False

        if _is_plain_group(child):
            self._start_group(child)
        elif self._has_failed:
            self._starts[id(child)] = succeed(False)
        else:
            self._starts[id(child)] = maybeDeferred(child.startService).addCallbacks(lambda _: True, failed)

    def stopService(self) -> Deferred[Any]:
        """Stop the children, the last one first; fires when all have stopped, and never fails."""
        return self._stop_group(self)

    def _stop_group(self, group: MultiService) -> Deferred[Any]:
        was_running = bool(group.running)
        Service.stopService(group)
        children = list(group)
        return gatherResults([Deferred.fromCoroutine(self._stop(each, was_running)) for each in reversed(children)])

    async def _stop(self, child: IService, was_running: bool) -> None:
        if _is_plain_group(child):
            await self._stop_group(child)
            return

        # A child without a recorded start was added to a nested group, which has started it if it was running.
        has_started = await self._starts.pop(id(child), succeed(was_running))
        if has_started:
            await maybeDeferred(child.stopService).addErrback(_failed_to_stop, child)
        elif isinstance(child, _LISTENERS):
            with suppress(Exception):  # it raises if it has not even bound its port
                await maybeDeferred(child.stopService)


def _is_plain_group(child: IService) -> TypeGuard[MultiService]:
    """Return whether a child is a ``MultiService`` that only passes its start and stop on to its own children.

    These are started directly instead, because a ``MultiService`` would never run a start that is a coroutine.
    """
    return all(getattr(type(child), name) is getattr(MultiService, name) for name in ("startService", "stopService"))


def _failed_to_stop(failure: Failure, child: IService) -> None:
    if failure.check(ConsensusError):  # this is normal at the last member to stop, which has no majority
        text = "The dependent service {name} has stopped with an error: {error}"
        _log.warn(text, name=_name_of(child), error=failure.value)
    else:
        _log.failure("The dependent service {name} has failed to stop", failure, name=_name_of(child))


def _name_of(child: IService) -> str:
    return child.name or type(child).__qualname__
