"""The result of trying an application on saved data, for ``--check``, ``zconsensus check`` and ``restore``."""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple, Protocol


class PendingTasks(Protocol):
    """The tasks in the saved data of a replicated class, as ``zconsensus restore`` needs them."""

    def summary(self) -> Iterator[tuple[str, int, list[str]]]:
        """Yield each method, the number of its tasks, and the text of the first few."""

    def removal(self) -> Iterator[bytes]:
        """Yield the payloads of commands that remove all of them, if they directly follow the data."""


class ReleaseCheck(NamedTuple):
    """What would happen if a release were deployed.

    For a state machine, only ``error``, ``seconds``, ``untried``, ``replay``, ``rehearsal``, ``traceback`` and
    ``migrated_digest`` are set. The others belong to replicated classes.

    :param error: why it cannot use the data; empty if it can.
    :param calls: a sentence for each call that it removes or changes, compared with the release that has led last.
    :param migrations: the names of its pending migrations.
    :param non_additive: those of them that are not additive.
    :param seconds: how long it took to run and to apply them.
    :param change_bytes: the size of their changes in the log.
    :param timers: a sentence for each method that has timers or tasks which the release cannot decode.
    :param invalid: a sentence for each field that has items which the release's validators refuse.
    :param rollback: a sentence if the former release may be unable to use the migrated data.
    :param untried: a sentence if the data could not be tried, although it should have been.
    :param replay: for a state machine, a sentence that says whether its ``apply`` was tried.
    :param tasks: those in the data; None for a state machine.
    :param unused_fields: those that would stay in the data, although the release lacks them.
    :param rehearsal: a sentence if the pending migration of a state machine has succeeded.
    :param traceback: that of the exception, if it has failed.
    :param migrated_digest: the digest of that migration's result, in hexadecimal, if it was asked for.
    """

    error: str = ""
    calls: tuple[str, ...] = ()
    migrations: tuple[str, ...] = ()
    non_additive: tuple[str, ...] = ()
    seconds: float = 0.0
    change_bytes: int = 0
    timers: tuple[str, ...] = ()
    invalid: tuple[str, ...] = ()
    rollback: tuple[str, ...] = ()
    untried: tuple[str, ...] = ()
    replay: str = ""
    tasks: PendingTasks | None = None
    unused_fields: tuple[str, ...] = ()
    rehearsal: str = ""
    traceback: str = ""
    migrated_digest: str = ""

    @property
    def warnings(self) -> tuple[str, ...]:
        """All sentences that should be read before a deploy."""
        return self.timers + self.invalid + self.rollback + self.untried
