"""The requests of clients: commands and reads."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import attrs

from ...errors import DomainError


def _whole(result: Any) -> Sequence[Any]:
    return (result,)


@attrs.frozen
class Record:
    """One operation in the history that a model checks.

    :param f: the name of the function in the model.
    :param key: the key that the operation works on; histories are checked key by key.
    :param argument: the argument, in the form that the model takes.
    """

    f: str
    key: Any = None
    argument: Any = None


@attrs.frozen(eq=False)
class Propose:
    """A command to send through the log.

    :param request: the command.
    :param name: the name under which the report counts it.
    :param records: its operations in the history, if the scenario has a model: one for each key that it works on.
    :param results: turns the command's result into the results of the records.
    :param seen: called with the command's result, so that later commands can build on it.
    :param frees_space: whether the command makes the state smaller. Nodes accept such commands even with full disks.
    """

    request: Any
    name: str = "command"
    records: tuple[Record, ...] = ()
    results: Callable[[Any], Sequence[Any]] = _whole
    seen: Callable[[Any], object] | None = None
    frees_space: bool = False


@attrs.frozen(eq=False)
class Query:
    """A read that does not go through the log.

    :param read: the function for ``read_state``, whose rules apply. A
        :class:`~zlayer_consensus.errors.DomainError` is a result like any other.
    :param name: the name under which the report counts it.
    :param records: see :class:`Propose`.
    :param results: see :class:`Propose`.
    :param seen: see :class:`Propose`.
    """

    read: Callable[[Any], Any]
    name: str = "read"
    records: tuple[Record, ...] = ()
    results: Callable[[Any], Sequence[Any]] = _whole
    seen: Callable[[Any], object] | None = None


Action = Propose | Query


def ask(read: Callable[[Any], Any], state: Any) -> Any:
    """Return what ``read`` returns for a state: a value, or a domain error if it refuses."""
    try:
        return read(state)
    except DomainError as error:
        return error
