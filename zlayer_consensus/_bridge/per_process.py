"""The base of the clients: each process has a Twisted client of its own."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Generic, TypeVar

import attrs

from ..client import Settings
from .reactor import PrivateReactor, private_reactor

_Target = TypeVar("_Target")


class PerProcess(Generic[_Target]):
    """Like a ``Proxy``, but each process makes its own target when it needs one.

    :param settings: for all processes. A child may have another environment, or lack the right to read the files.
    """

    def __init__(self, make: Callable[..., _Target], settings: Settings) -> None:
        self._make = partial(make, **attrs.asdict(settings, recurse=False))
        reactor = private_reactor()
        self._targets = {reactor: self._make(reactor)}  # now, so that a wrong argument is reported now

    @property
    def _reactor(self) -> PrivateReactor:
        return private_reactor()

    @property
    def _target(self) -> _Target:
        reactor = private_reactor()
        if reactor not in self._targets:
            self._targets.setdefault(reactor, self._make(reactor))  # another thread may have been faster
        return self._targets[reactor]
