"""The services of a program that need its node to be ready."""

from __future__ import annotations

from typing import Any

from twisted.application.service import IService, MultiService, Service
from twisted.internet.defer import Deferred, gatherResults, maybeDeferred
from twisted.logger import Logger
from twisted.python.failure import Failure

from ..errors import MainFailed

_log = Logger("zlayer_consensus.daemon")


class Dependents(MultiService):
    """A ``MultiService`` that stops only the children which have started, and logs their errors."""

    def __init__(self) -> None:
        super().__init__()
        self._not_started: list[IService] = []
        """A child's ``running`` cannot be trusted, because many never call the methods of their base class."""

    def startService(self) -> None:
        """Start the children in the order in which they were added.

        :raises MainFailed: if one raises an exception. The later ones are not started.
        """
        Service.startService(self)
        self._not_started = list(self)
        while self._not_started:
            child = self._not_started[0]
            try:
                child.startService()
            except Exception as error:
                _log.failure("The dependent service {name} has failed to start", name=_name_of(child))
                raise MainFailed(f"{type(error).__name__}: {error}", f"the service {_name_of(child)}") from error
            del self._not_started[0]

    def stopService(self) -> Deferred[Any]:
        """Stop the children, the last one first; fires when all have stopped, and never fails."""
        started = [each for each in self if each not in self._not_started] if self.running else []
        Service.stopService(self)
        return gatherResults([maybeDeferred(each.stopService).addErrback(_failed, each) for each in reversed(started)])


def _failed(failure: Failure, child: IService) -> None:
    _log.failure("The dependent service {name} has failed to stop", failure, name=_name_of(child))


def _name_of(child: IService) -> str:
    return child.name or type(child).__qualname__
