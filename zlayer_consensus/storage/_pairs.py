"""Checks that a node's two stores both survive a restart, or that neither does."""

from __future__ import annotations

from ..errors import ConfigError
from ._interfaces import ILogStore, IStateMachineStore
from ._snapshots._file_store import FileStateMachine
from ._snapshots._memory import MemStateMachine


def is_in_memory(log_store: ILogStore) -> bool:
    """Return whether a log store is empty at every start of its process."""
    return getattr(log_store, "location", "") == "memory"


def check_pair(log_store: ILogStore, store: IStateMachineStore) -> None:
    """Refuse to combine a store in memory with a durable one.

    A custom snapshot store is always accepted, because it is not known whether it is durable.

    :raises ConfigError: if the pair would work at first, and fail at a later start.
    """
    log = type(log_store).__name__
    snapshots = type(store).__name__

    if isinstance(store, MemStateMachine) and not is_in_memory(log_store):
        rule = (
            f"it keeps its snapshots in memory, so once the log of {log} is purged, a restart would lose all data. "
            "FileStateMachine on the same directory keeps the data, if the log is not purged yet"
        )
        raise ConfigError("state_machine", snapshots, rule)

    if isinstance(store, FileStateMachine) and is_in_memory(log_store):
        rule = f"it loses the log, so {snapshots} would refuse a second start. Use FileLogStore, or MemStateMachine"
        raise ConfigError("log_store", log, rule)
