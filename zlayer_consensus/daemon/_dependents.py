"""The services of a program that need its node to be ready."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from twisted.application.service import IService, MultiService, Service
from twisted.internet.defer import Deferred, gatherResults, maybeDeferred
from twisted.logger import Logger
from twisted.python.failure import Failure

from ..errors import ConsensusError, MainFailed

_log = Logger("zlayer_consensus.daemon")


class Dependents(MultiService):
    """A ``MultiService`` that stops only the children which have started. Their methods may be asynchronous.

    :param on_failure: called with a :exc:`~zlayer_consensus.errors.MainFailed` if the start of a child fails.
    """

    def __init__(self, on_failure: Callable[[Failure], object]) -> None:
        super().__init__()
        self._on_failure = on_failure
        self._started: list[IService] = []
        """A child's ``running`` cannot be trusted, because many never call the methods of their base class."""
        self._has_failed = False

    def addService(self, service: IService) -> None:
        """Add a child, and start it if the others have started."""
        running, self.running = self.running, False  # or the base class would start it, and drop the result
        try:
            super().addService(service)
        finally:
            self.running = running
        if running:
            service.privilegedStartService()
            self._start(service)

    def startService(self) -> None:
        """Start the children in the order in which they were added, without waiting, until one fails."""
        Service.startService(self)
        for child in list(self):
            if child.parent is self and not self._has_failed:  # an earlier one may have removed it
                self._start(child)

    def _start(self, child: IService) -> None:
        def failed(failure: Failure) -> None:
            self._started.remove(child)
            if self.running:  # otherwise it has failed because the node stops
                self._has_failed = True
                _log.failure("The dependent service {name} has failed to start", failure, name=_name_of(child))
                problem = f"{type(failure.value).__name__}: {failure.value}"
                self._on_failure(Failure(MainFailed(problem, f"the service {_name_of(child)}")))

        self._started.append(child)
        _ = maybeDeferred(child.startService).addErrback(failed)

    def stopService(self) -> Deferred[Any]:
        """Stop the children, the last one first; fires when all have stopped, and never fails."""
        Service.stopService(self)
        started = [each for each in reversed(list(self)) if each in self._started]
        return gatherResults([maybeDeferred(each.stopService).addErrback(_failed_to_stop, each) for each in started])


def _failed_to_stop(failure: Failure, child: IService) -> None:
    if failure.check(ConsensusError):  # as at the last member, which has no majority
        text = "The dependent service {name} has stopped with an error: {error}"
        _log.warn(text, name=_name_of(child), error=failure.value)
    else:
        _log.failure("The dependent service {name} has failed to stop", failure, name=_name_of(child))


def _name_of(child: IService) -> str:
    return child.name or type(child).__qualname__
