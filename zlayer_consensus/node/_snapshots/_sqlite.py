"""What the node knows about ``sqlite3``, on which the example of version 0.13 was built.

That module begins a transaction at any write, and ``with db:`` ends one. So a machine can commit and roll back without
any error, and its own commit takes away the record by which ``Checkpoints`` would notice a later rollback.
"""

from __future__ import annotations

import sys
from typing import Any

_OUTSIDE_CAUSES = frozenset({5, 8, 10, 11, 13, 14, 15, 26})
"""``BUSY``, ``READONLY``, ``IOERR``, ``CORRUPT``, ``FULL``, ``CANTOPEN``, ``PROTOCOL`` and ``NOTADB``. The
example's methods for checkpoints did not raise ``StorageFailed`` for them."""


def has_outside_cause(error: BaseException) -> bool:
    """Return whether SQLite blames an error, or its cause, on its files and not on a statement."""
    code: int = getattr(error, "sqlite_errorcode", 0) or getattr(error.__cause__, "sqlite_errorcode", 0)
    return code & 0xFF in _OUTSIDE_CAUSES


class OwnCommits:
    """Sees that a machine has ended the node's transaction, and has begun another.

    It runs no statement, because even a temporary table changes what a correct machine sees and may do.
    """

    def __init__(self) -> None:
        self._has_ended: dict[Any, bool] = {}

    def watch(self, machine: object) -> None:
        """Note the connections among the attributes that are in a transaction. Call it after ``drop_checkpoint``."""
        connection = getattr(sys.modules.get("sqlite3"), "Connection", ())
        values = _attributes_of(machine)
        self._has_ended = {each: False for each in values if isinstance(each, connection) and _is_open(each)}

    def has_begun_again(self) -> bool:
        """Return whether one of them is in a transaction, and was not at an earlier call."""
        for db, has_ended in self._has_ended.items():
            if not _is_open(db):
                self._has_ended[db] = True
            elif has_ended:
                return True
        return False


def _attributes_of(machine: object) -> list[Any]:
    state: Any = object.__getstate__(machine)  # the ``__dict__``, or a pair of it and the slots; None if empty
    return [value for part in (state if isinstance(state, tuple) else [state]) if part for value in part.values()]


def _is_open(db: Any) -> bool:
    try:
        return bool(db.in_transaction)
    except db.ProgrammingError:  # it is closed
        return False
