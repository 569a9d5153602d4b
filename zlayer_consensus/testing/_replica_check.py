"""Notices in a test that members differ, that a query changes the state, or a command a frozen instance."""

from __future__ import annotations

from collections import Counter, defaultdict, deque
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial
from typing import Any, Final, NamedTuple

from twisted.internet.defer import maybeDeferred

from .._encoding.raft_types import RaftTypes
from .._encoding.refusals import parts_of
from .._encoding.typed import Capture, Codec
from ..errors import ConversionError, DomainError
from ..node import CommandApplied, ConsensusNode, TimerFired, running_types
from ..storage import ApplyContext, FunctionStateMachine, IStateDigest, IStateTimers
from ._difference import contrast, difference
from ._node_internals import NodeInternals

_CHECKED: Final = 20
"""How many changes, and calls of each class, are checked one by one. Hashing a large state each time would be slow."""
_RULE: Final = (
    "A command must have the same effect everywhere: it must not use a clock, random numbers, the order of a set, or "
    "anything else outside its arguments and the state. A query must change nothing"
)
_FROZEN_RULE: Final = (
    "That change could get into an earlier snapshot, and count twice after a restart. Replace the instance, as with "
    "dataclasses.replace, or make its class mutable"
)


class _Outcome(NamedTuple):
    """The outcome of a command at one node.

    :param compared: the encoded result, or the reason of a refusal.
    :param codec: that of the result in this node's release; None for a refusal.
    """

    node_id: int
    compared: Any
    codec: Codec | None
    shown: str

    def matches(self, other: _Outcome) -> bool:
        """Return whether both are the same, apart from fields that one release lacks and that have their default."""
        if self.compared == other.compared:
            return True
        return self._reads_as_own(other) and other._reads_as_own(self)

    def _reads_as_own(self, other: _Outcome) -> bool:
        if self.codec is None or other.codec is None:
            return False
        try:
            return bool(self.codec.encode(self.codec.decode(other.compared)) == self.compared)
        except ConversionError:
            return False


class ReplicaCheck:
    """Compares the results of all commands, and the states after the first ones and at the end."""

    def __init__(self, is_enabled: bool) -> None:
        self.is_enabled = is_enabled
        self.failure = ""
        self._outcomes: dict[int, _Outcome] = {}
        """By index: the outcome of a command at the first node that has applied it."""
        self._digests: dict[int, tuple[int, object]] = {}
        self._queries = Counter[object]()
        self._guarded = defaultdict[object, set[int]](set)
        """For each class of commands, the entries at which frozen instances were checked."""

    def watch(self, node: ConsensusNode, types: RaftTypes) -> None:
        """Check the changes and the queries of a node from now on."""

        def changed(change: object) -> None:
            if self.is_enabled and isinstance(change, CommandApplied):
                with suppress(ConversionError):  # its caller is told
                    self._compare_outcome(node.node_id, change, running_types(node.machine, types))
            if self.is_enabled and isinstance(change, CommandApplied | TimerFired):
                self._compare_state(node, change)

        def checked(answer: Any, state: object, query: Any) -> object:
            self._queries[kind := type(query)] += 1
            if (
                not self.is_enabled
                or self._queries[kind] > _CHECKED
                or not isinstance(node.machine, FunctionStateMachine)
            ):
                return answer(state, query)
            before = _digest(node)
            try:
                return answer(state, query)
            finally:
                if _digest(node) != before:
                    self.failure = f"the query {query!r} has changed the state, and only at node {node.node_id}"

        node.on_state_change(changed)
        NodeInternals(node).wrap_queries(checked)
        machine: Any = node.machine
        if isinstance(machine, FunctionStateMachine) and machine.capture(checks=False).shares_instances:
            for name in ("apply", "on_timer") if IStateTimers.providedBy(machine) else ("apply",):
                setattr(machine, name, partial(self._guard_frozen, machine, getattr(machine, name)))

    def _guard_frozen(self, machine: FunctionStateMachine, method: Callable[..., object], *arguments: Any) -> object:
        """Call ``apply`` or ``on_timer``, and check that this does not change a capture from before."""
        first = arguments[0]
        index = arguments[-1].index
        checked = self._guarded[type(first)]
        if not self.is_enabled or index in checked or len(checked) >= _CHECKED:
            return method(*arguments)
        checked.add(index)
        capture = machine.capture(checks=False)
        deque(capture.take(), maxlen=0)
        before = _hash(machine, capture)
        try:
            return method(*arguments)
        finally:
            if not capture.obstacle and _hash(machine, capture) != before:
                what = "a timer" if isinstance(first, ApplyContext) else f"the command {first!r}"
                self.failure = self.failure or f"{what} has changed a frozen instance by force. {_FROZEN_RULE}"

    def _compare_outcome(self, node_id: int, change: CommandApplied, types: RaftTypes) -> None:
        error = change.error
        if isinstance(error, DomainError):
            reason, _, details = parts_of(error)  # a dataclass may lack the attributes of its base
            own = _Outcome(node_id, reason, None, repr((error, reason, details)))
        else:
            codec = types.response_codec(change.command)
            own = _Outcome(node_id, codec.encode(change.result), codec, repr(change.result))

        first = self._outcomes.setdefault(change.index, own)
        if not own.matches(first):
            first_shown, shown = contrast(first.shown, own.shown)
            found = f"{first_shown} at node {first.node_id}, but {shown} at node {node_id}"
            self.failure = self.failure or f"the result of {change.command!r} is {found}. {_RULE}"

    def _compare_state(self, node: ConsensusNode, change: CommandApplied | TimerFired) -> None:
        if change.index in self._digests or len(self._digests) < _CHECKED:
            digest = _digest(node)
            first_id, first = self._digests.setdefault(change.index, (node.node_id, digest))
            if _differ(first, digest):
                after = repr(change.command) if isinstance(change, CommandApplied) else "a timer"
                self.failure = self.failure or f"the nodes {first_id} and {node.node_id} differ after {after}. {_RULE}"

    def compare(self, nodes: Iterable[ConsensusNode]) -> None:
        """Compare the nodes that have applied the same entries, and check that a plain state can be saved.

        :raises AssertionError: if they differ.
        """
        seen: dict[int, tuple[ConsensusNode, object]] = {}
        for node in nodes:
            digest = _digest(node)
            machine = node.machine
            first, expected = seen.setdefault(node.metrics().last_applied, (node, digest))
            if _differ(expected, digest):
                where = ""
                if isinstance(machine, FunctionStateMachine):
                    found = difference(machine.state, _state_of(first))
                    if found:
                        where = ": {} is {} and {}".format(*found)
                self.is_enabled = False
                raise AssertionError(f"the nodes {node.node_id} and {first.node_id} differ{where}. {_RULE}")
            if first is node and isinstance(machine, FunctionStateMachine):
                for _ in machine.snapshot_steps():
                    pass

    def raise_failure(self, nodes: Iterable[ConsensusNode]) -> None:
        """Raise ``AssertionError``, once, if a difference was noticed here, or by the nodes themselves."""
        if self.is_enabled and not self.failure:
            self.failure = next(filter(None, (NodeInternals(node).digest_alarm for node in nodes)), "")
        if failure := self.failure:
            self.failure = ""
            self.is_enabled = False
            raise AssertionError(failure)


def _state_of(node: ConsensusNode) -> object:
    return node.machine.state


def _digest(node: ConsensusNode) -> tuple[object, object] | None:
    """Return the kind of a node's digest, and the digest; None if there is none at the moment."""
    machine = node.machine
    found = list[bytes]()
    if IStateDigest.providedBy(machine):
        _ = maybeDeferred(machine.state_digest).addCallbacks(found.append, lambda _: None)
        return (machine.digest_kind, found[0]) if found else None
    digest = _hash(machine) if isinstance(machine, FunctionStateMachine) else None
    return None if digest is None else ("", digest)


def _hash(machine: FunctionStateMachine, capture: Capture | None = None) -> bytes | None:
    with suppress(ConversionError):  # the snapshot at the end reports it
        return b"".join(machine.digest_steps(capture))
    return None


def _differ(one: Any, other: Any) -> bool:
    return bool(one and other and one[0] == other[0] and one[1] != other[1])
