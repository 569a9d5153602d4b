"""The requests of clients: commands and reads."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import attrs

from ....errors import ConsensusError, DomainError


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
class Read:
    """A read that does not go through the log.

    :param read: a query of the class, or the function for ``read_state``, whose rules apply. A
        :class:`~zlayer_consensus.errors.DomainError` is a result like any other.
    :param name: the name under which the report counts it.
    :param records: see :class:`Propose`.
    :param results: see :class:`Propose`.
    :param seen: see :class:`Propose`.
    """

    read: Any
    name: str = "read"
    records: tuple[Record, ...] = ()
    results: Callable[[Any], Sequence[Any]] = _whole
    seen: Callable[[Any], object] | None = None


Action = Propose | Read


class Logged(NamedTuple):
    """What a committed entry of a class says about one call.

    :param index: the highest ``context.index`` that the call can have had.
    :param call: in the classes of the clients; None if another release starts to lead.
    :param error: the refusal, or ``CallFailed``.
    :param migrations: the names of those that the release has run, separated by commas.
    :param is_last: False if another call follows in the same entry. The machine has the changes of all of them.
    """

    index: int  # type: ignore[assignment]  # hides tuple.index, which nobody needs here
    elapsed_ms: int
    call: Any = None
    is_timer: bool = False
    result: Any = None
    error: ConsensusError | None = None
    migrations: str = ""
    is_last: bool = True


def ask(read: Callable[[Any], Any], state: Any) -> Any:
    """Return what ``read`` returns for a state: a value, or a domain error if it refuses."""
    try:
        return read(state)
    except DomainError as error:
        return error
