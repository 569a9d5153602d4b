"""The processor for a state machine: commands go into the log as they are, and every member applies them."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from copy import deepcopy
from typing import Any, Final

from twisted.internet.defer import CancelledError, Deferred, fail, succeed
from twisted.python.failure import Failure
from zope.interface import implementer

from ..._encoding.refusals import parts_of
from ...errors import ConsensusError, DomainError, InvalidMessage, InvariantBroken
from ...raft import Entry, EntryKind, NewEntry, RaftCore
from ...storage import FunctionStateMachine, IStateDigest, IStateTimers
from .._application import Application
from .._commands._appended import AppendedProposals
from .._commands._command_check import CommandCheck
from .._commands._method_counts import MethodCounts
from .._commands._processor import ICommandProcessor, Outcome
from .._commands._proposal import Proposal
from .._commands._queries import QueryCall
from .._commands._timers import Timers
from .._context import NodeContext, Part
from .._declaration import shapes_in
from .._driver import Driver
from .._lifecycle import error_in
from .._replies import describe
from .._state._applied import AppliedState
from .._state._pauses import Pauses
from ._applying import MachineApplier
from ._replay_check import ReplayCheck
from ._versions import VersionedDeclaration

_COMMAND: Final = int(EntryKind.COMMAND)


@implementer(ICommandProcessor)
class StateMachineProcessor(Part):
    """See :class:`ICommandProcessor`, which documents the methods."""

    def __init__(
        self,
        node: NodeContext,
        core: RaftCore,
        driver: Driver,
        state: AppliedState,
        application: Application,
        appended: AppendedProposals,
        command_check: CommandCheck,
        counts: MethodCounts,
        pauses: Pauses,
        applier: MachineApplier,
        replay_check: ReplayCheck,
    ) -> None:
        super().__init__(node)
        assert isinstance(node.declaration, VersionedDeclaration)
        self._declaration = node.declaration
        self._core = core
        self._machine = machine = state.machine
        self._plain = machine if isinstance(machine, FunctionStateMachine) else None
        """The machine, if its state is one object. Reads get that, and it is saved and hashed while applying pauses."""
        self._types, self._query = application.types, application.query
        self._appended = appended
        self._command_check = command_check
        self._counts = counts
        self._pauses = pauses
        self.applier = applier
        self._replay_check = replay_check
        self._slow = node.slow_functions
        self.timers = Timers(node, core, driver, state, self._next_timer) if IStateTimers.providedBy(machine) else None

    # Commands

    def check(self, command: Any, entry: NewEntry) -> None:
        """Refuse a command that not all members know, or at the leader one that ``check_command`` refuses."""
        if self.applier.is_applying:
            raise InvariantBroken("apply proposed a command")
        self._declaration.check_command(command, self._core.settled_membership)
        self._command_check.check(command, entry.session, entry.sequence)

    def append(self, batch: list[Proposal]) -> None:
        """Append the proposals at once."""
        refused = {each: error for each in batch if each.unchecked and (error := self._refusal(each.entry))}
        accepted = [each for each in batch if each not in refused] if refused else batch
        self._appended.append(accepted, [each.entry for each in accepted])
        for proposal, error in refused.items():  # last, because callers may do anything when they see a refusal
            proposal.fail(error)

    def _refusal(self, entry: NewEntry) -> ConsensusError | None:
        """Check a command of another node. One that does not decode would stop every member."""
        try:
            self.check(self._types.decode_request(entry.payload), entry)
        except Exception as error:  # the application's conversion may raise anything
            return error if isinstance(error, ConsensusError) else InvalidMessage(describe(error))
        return None

    def take_back(self) -> Sequence[Proposal]:
        """Return nothing, since no proposal waits here."""
        return ()

    def own_error(self, error: DomainError) -> ConsensusError:
        """Return the error as it is."""
        return error

    def apply(self, entries: Sequence[Entry], first: int) -> Iterable[Outcome] | Deferred[Iterable[Outcome]]:
        """Apply one entry."""
        entry = entries[first]
        if entry.kind == _COMMAND:
            return (self.applier.command(entry),)
        return self._apply_digest(entry) if entry.kind == EntryKind.DIGEST else self.applier.other(entry)

    def _apply_digest(self, entry: Entry) -> Iterator[Outcome]:
        yield Outcome(entry)
        self._replay_check.digest_applied()

    def _next_timer(self) -> int | None:
        schema = self._core.settled_membership.schema
        if schema and not shapes_in(schema)["timers"]:
            return None  # members with an earlier version of the application would stop at the entry
        return IStateTimers(self._machine).next_timer()

    # Reads

    def may_read(self) -> bool:
        """Return True, since every member has code that fits the state."""
        return True

    def read(self, function: Callable[[Any], Any]) -> Any:
        """Call a function with the machine, or with its plain state. Only in that case is the result copied."""
        seconds = self._clock.seconds
        started, returned = seconds(), None
        try:
            if self._plain is None:
                return function(self._machine)
            value = function(self._plain.state)
            returned = seconds()
            return _copy(value)
        finally:
            if (now := seconds()) - started > self._slow.limit:
                self._slow.read(function, now - started, 0.0 if returned is None else now - returned)

    def answer(self, call: QueryCall) -> Deferred[Any]:
        """Call the application's ``query`` function."""
        if self._query is None:
            return fail(TypeError("the application has no query function"))
        started = self._clock.seconds()
        try:
            result = self._query(self._machine if self._plain is None else self._plain.state, call.query)
        except Exception:
            return fail().addErrback(self._query_failed, call)
        else:
            if isinstance(result, Deferred):
                return call.limit(result.addCallback(call.convert)).addErrback(self._query_failed, call)
            return succeed(call.convert(result))
        finally:
            if (seconds := self._clock.seconds() - started) > self._slow.limit:
                self._slow.read(self._query, seconds, 0.0)

    def _query_failed(self, failure: Failure, call: QueryCall) -> Failure:
        error = error_in(failure)
        if isinstance(error, DomainError) and call.encoded:
            raise DomainError(*parts_of(error)) from error
        if isinstance(error, ConsensusError | CancelledError):
            return failure
        raise self._counts.raised(type(call.query).__qualname__, error)

    # Snapshots and digests

    def snapshot(self, paused: Callable[[float], object]) -> Iterator[Any]:
        """Return the machine's chunks. A plain state is encoded into memory, so that applying waits for no disk."""
        if (plain := self._plain) is None:
            return self._machine.snapshot(self.applier.version)

        async def encode() -> list[bytes]:
            chunks, seconds = await self._pauses.run("a snapshot", plain.snapshot_steps())
            paused(seconds)
            return chunks

        return _Encoded(Deferred.fromCoroutine(encode()))

    def why_no_snapshot(self) -> str:
        """Return a reason while ``on_version`` runs."""
        return "it is preparing its state for a new version" if self.applier.is_upgrading else ""

    def restored(self) -> None:
        """Work at the snapshot's version. There is no replay to check any more."""
        self.applier.restored()
        self._replay_check.cancel()

    def digest(self) -> object:
        """Ask the machine for its digest, or else hash its whole state in slices."""
        if self._plain is None or IStateDigest.providedBy(self._machine):
            return IStateDigest(self._machine).state_digest()
        hashing = Deferred.fromCoroutine(self._pauses.run("a digest", self._plain.digest_steps()))
        return hashing.addCallback(lambda result: result[0][0])

    def explain(self, one: bytes, other: bytes) -> str:
        """Return nothing, since only the application knows its digests."""
        return ""

    # The status, and the node's life

    def why_not_ready(self) -> str:
        """Return nothing, since the application works whenever the node does."""
        return ""

    def is_final(self) -> bool:
        """Return True, since the cluster accepts only commands that all members know."""
        return True

    def status(self) -> dict[str, Any]:
        """Return no further field."""
        return {}

    def start(self) -> None:
        """Do nothing, since all work follows from entries."""

    def update(self) -> None:
        """Check the timers."""
        if self.timers is not None:
            self.timers.update()

    def member_restarted(self, node_id: int) -> None:
        """Do nothing, since the core compares the versions of the members."""

    async def leave(self) -> None:
        """Return at once."""

    def stop(self) -> None:
        """Do nothing, since the timers end with the node's clock."""


def _copy(value: Any) -> Any:
    try:
        return deepcopy(value)
    except Exception as error:
        rule = "results of reads are copied: return a list, a dict or the like"
        raise TypeError(f"{type(value).__qualname__} cannot be copied; {rule}") from error


class _Encoded(Iterator[Any]):
    """Yields a Deferred that fires when the state is encoded, and then the chunks of the encoded state."""

    def __init__(self, encoding: Deferred[list[bytes]]) -> None:
        self._encoding = encoding
        self._chunks: deque[Any] = deque([encoding])
        _ = encoding.addCallback(self._chunks.extend)

    def __next__(self) -> Any:
        if not self._chunks:
            raise StopIteration
        return self._chunks.popleft()

    def close(self) -> None:
        _ = self._encoding.addErrback(lambda _: None)  # the snapshot has ended, with this error or another
        self._encoding.cancel()
