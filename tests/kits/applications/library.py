"""A lending library as a state machine, in several releases, for the tests of the replay."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Iterator
from dataclasses import dataclass, field
from typing import Any

from twisted.internet.defer import Deferred
from zope.interface import implementer

import zlayer_consensus as zc
from zlayer_consensus.storage import ApplyContext, IStateVersions

LOAN_MS = 3000
CALLS: list[Callable[[ApplyContext], object]] = []
"""Functions that ``apply`` calls first, as its side effects."""


@dataclass(frozen=True)
class Lend:
    book: str
    reader: str


@dataclass(frozen=True)
class Return:
    book: str


@dataclass
class Loan:
    reader: str
    until_ms: int


@dataclass
class Library:
    loans: dict[str, Loan] = field(default_factory=dict)
    readers: set[str] = field(default_factory=set)
    count: int = 0


TYPES = zc.declare_raft_types(Lend | Return, int, client_commands=Lend | Return)


def apply(library: Library, command: Lend | Return, context: ApplyContext) -> int:
    """Return the number of loans so far. From version 2 on, a loan counts twice."""
    for call in CALLS:
        call(context)
    if isinstance(command, Return):
        library.loans.pop(command.book, None)
    elif command.book in library.loans:
        raise zc.DomainError("lent", f"{command.book} is lent")
    else:
        library.loans[command.book] = Loan(command.reader, context.elapsed_ms + LOAN_MS)
        library.readers.add(command.reader)
        library.count += context.version
    return library.count


def _next_timer(library: Library) -> int | None:
    return min((each.until_ms for each in library.loans.values()), default=None)


def _on_timer(library: Library, context: ApplyContext) -> list[str]:
    due = [book for book, each in library.loans.items() if each.until_ms <= context.elapsed_ms]
    for book in due:
        del library.loans[book]
    return due


def _release(function: Callable[..., int], version: int = 1) -> zc.Application:
    def machine() -> zc.FunctionStateMachine:
        return zc.FunctionStateMachine(Library(), function, next_timer=_next_timer, on_timer=_on_timer)

    return zc.Application(machine, name="library", types=TYPES, version=version)


def _with_bug(library: Library, command: Lend | Return, context: ApplyContext) -> int:
    if isinstance(command, Return):
        del library.loans[command.book]
    return apply(library, command, context)


def _without_guard(library: Library, command: Lend | Return, context: ApplyContext) -> int:
    return apply(library, command, context._replace(version=2))


good = _release(apply)
good_2 = _release(apply, version=2)
buggy = _release(_with_bug)
"""Raises ``KeyError`` for the return of a book that is not lent."""
unguarded = _release(_without_guard)
"""Counts each loan twice, also at version 1."""


@implementer(zc.IStateMachine)
class Tally:
    """A machine of one's own that counts its commands."""

    def __init__(self) -> None:
        self.count = 0

    def apply(self, command: Any, context: ApplyContext) -> int:
        for call in CALLS:
            call(context)
        self.count += 1
        return self.count

    def snapshot(self, version: int) -> Iterator[bytes]:
        return iter([b"%d" % self.count])

    async def restore(self, chunks: AsyncIterator[bytes]) -> None:
        [self.count] = [int(chunk) async for chunk in chunks]


class _WaitsInRestore(Tally):
    async def restore(self, chunks: AsyncIterator[bytes]) -> None:
        await Deferred()


@implementer(IStateVersions)
class _WaitsInOnVersion(Tally):
    def on_version(self, context: ApplyContext) -> Deferred[None]:
        return Deferred()


class _FailsInRestore(Tally):
    async def restore(self, chunks: AsyncIterator[bytes]) -> None:
        raise LookupError("unknown format")


tally, waits_in_restore, waits_in_on_version, fails_in_restore = (
    zc.Application(each, name="library", types=TYPES)
    for each in (Tally, _WaitsInRestore, _WaitsInOnVersion, _FailsInRestore)
)


PREPARED: list[object] = []
"""What the ``setup`` of ``needs_setup`` has prepared."""


def _after_setup(library: Library, command: Lend | Return, context: ApplyContext) -> int:
    if not PREPARED:
        raise LookupError("setup has not run")
    return apply(library, command, context)


needs_setup = _release(_after_setup).replace(setup=PREPARED.append)
