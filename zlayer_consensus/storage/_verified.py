"""Verifies a state machine against its contracts."""

from __future__ import annotations

import inspect
import re
from difflib import get_close_matches
from functools import lru_cache
from typing import Any, Final

from zope.interface.exceptions import Invalid
from zope.interface.interfaces import IMethod
from zope.interface.verify import verifyObject

from ._interfaces import (
    INewCluster,
    IStateDigest,
    IStateMachine,
    IStateTimers,
    IStateVersions,
    IWorkingDirectory,
)

_WITH_METHODS: Final = (
    IStateMachine,
    IStateTimers,
    IStateDigest,
    IStateVersions,
    INewCluster,
    IWorkingDirectory,
)
_SYNCHRONOUS: Final = ("apply", "snapshot", "next_timer", "on_timer", "on_new_cluster")
"""The methods whose result nobody awaits."""
_SIMILARITY: Final = 0.9
"""A name counts as a misspelling if ``difflib`` finds it at least this similar to the name of a method.

For example, ``on_verison`` counts as a misspelling of ``on_version``, and ``version`` does not.
"""


def verify_machine(machine: Any) -> IStateMachine:
    """Check that a state machine implements exactly the contracts that it declares; return it.

    :raises TypeError: if it does not. Otherwise a method would never be called, or would stop every node when it is.
    """
    if isinstance(machine, type):
        raise TypeError(f"give an instance of {machine.__qualname__}, not the class")
    name = type(machine).__qualname__
    if not IStateMachine.providedBy(machine):
        raise TypeError(
            f"{name} does not provide IStateMachine: put @implementer(IStateMachine) on its class, or give an initial "
            "state and an apply function"
        )

    for contract in _WITH_METHODS:
        if contract.providedBy(machine):
            problem = _problem_with(contract, machine)
            if problem:
                raise TypeError(f"{name} does not implement {contract.__name__}: {problem}")
        else:
            unused = _meant_for(contract, machine)
            if unused:
                raise TypeError(
                    f"{' and '.join(unused)} of {name} would never be used: add {contract.__name__} to @implementer, "
                    f"which has {' and '.join(contract.names())}, or choose another name"
                )

    verified: IStateMachine = machine
    return verified


def _meant_for(contract: Any, machine: object) -> list[str]:
    """Return the names of a machine's methods that seem to be meant for a contract, even if they are misspelt."""
    wanted = [name for name in contract.names() if IMethod.providedBy(contract[name])]
    if contract is IWorkingDirectory:
        # Many classes have an open or a close method, so these count only if they fit the contract exactly.
        has_all = all(hasattr(machine, name) for name in wanted)
        if has_all and not _problem_with(contract, machine):
            return wanted
        return []

    names = tuple(dir(machine))
    found = []
    for name in wanted:
        for candidate in _similar(name, names):
            if callable(inspect.getattr_static(machine, candidate, None)):
                found.append(candidate)
                break
    return found


@lru_cache(maxsize=256)  # a test cluster verifies a machine of the same class at each start of a node
def _similar(name: str, names: tuple[str, ...]) -> list[str]:
    """Return the names that equal a name or may be misspellings of it, the closest first."""
    return get_close_matches(name, names, len(names), _SIMILARITY)


def _problem_with(contract: Any, machine: object) -> str:
    """Return why a machine does not have the members of a contract, or an empty string."""
    try:
        verifyObject(contract, machine, tentative=True)
    except Invalid as error:
        failures = getattr(error, "exceptions", [error])
        return " ".join(_shortened(str(each)) for each in failures)

    for method in contract.names():
        if method in _SYNCHRONOUS and inspect.iscoroutinefunction(getattr(machine, method)):
            return f"{method} must not be a coroutine function: it runs to its end, without I/O"
        if method != "snapshot" and inspect.isgeneratorfunction(getattr(machine, method)):
            return f"{method} must not be a generator function: its body would never run"
    return ""


def _shortened(message: str) -> str:
    """Remove the object's repr and the path of our private module from an error message of zope.interface."""
    return re.sub(r"The object .*? has failed[^:]*: |[\w.]+\._interfaces\.", "", message)
