"""A reactor in memory that has a thread."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from twisted.internet.interfaces import IReactorFromThreads
from twisted.internet.testing import MemoryReactorClock
from zope.interface import implementer


@implementer(IReactorFromThreads)
class RunningReactor(MemoryReactorClock):
    """Runs in the thread of the test."""

    def callFromThread(self, callable: Callable[..., Any], *args: object, **kwargs: object) -> None:
        callable(*args, **kwargs)
