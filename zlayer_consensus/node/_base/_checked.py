"""Stand-ins for the stores and the network, which check what these return against their contracts.

Users write their own. The parts of a node rely on the contracts, so without these checks a mistake would show as a
broken invariant somewhere else, as an endless loop, or not at all.
"""

from __future__ import annotations

import reprlib
from collections.abc import Callable, Sequence
from functools import partial
from inspect import iscoroutine
from numbers import Real
from typing import Any

from twisted.internet.defer import CancelledError, Deferred, fail
from twisted.python.failure import Failure

from ...errors import ConsensusError, PeerUnreachable, StorageFailed
from ...network import ENDPOINT_OF, Envelope, INetwork, Progress, RpcRequest
from ...raft import (
    AppendRequest,
    Entry,
    HardState,
    HeartbeatRequest,
    LogId,
    LogWrite,
    RecoveredState,
    RunId,
    SnapshotPoint,
)
from ...storage import DiskSpace, Identity, ILogStore, IStateMachineStore, Manifest
from ._context import NodeContext
from ._lifecycle import error_in
from ._waits import method_name

_Check = Callable[[Any], str]
"""Returns what a method should have given in place of a result; an empty string if that is valid."""
_Allowed = tuple[type[Exception], ...]


def checked(
    node: NodeContext, log_store: ILogStore, store: IStateMachineStore, network: INetwork
) -> tuple[ILogStore, IStateMachineStore, INetwork]:
    """Return stand-ins that fail with ``StorageFailed`` or ``PeerUnreachable`` for any breach of a contract."""
    stand_ins: tuple[Any, Any, Any] = _LogStore(node, log_store), _SnapshotStore(node, store), _Network(node, network)
    return stand_ins


def _instance_of(kind: Any, text: str) -> _Check:
    return lambda result: "" if isinstance(result, kind) else text


class BrokenContract(Exception):
    """A method has given a result that its contract does not allow."""


class _StandIn:
    """Passes on the attributes and methods that its subclass does not have."""

    def __init__(self, node: NodeContext, target: Any) -> None:
        self._node = node
        self._target = target
        self._waits = node.lifecycle.waits

    def __getattr__(self, name: str) -> Any:
        return getattr(self._target, name)

    def _start(self, method: str, *arguments: object) -> Deferred[Any]:
        """Call a method that has to return a Deferred. A coroutine will do."""
        try:
            result = getattr(self._target, method)(*arguments)
        except BaseException:  # its caller expects errors in the Deferred
            return fail()
        if isinstance(result, Deferred):
            return result
        return Deferred.fromCoroutine(result) if iscoroutine(result) else fail(_invalid(result, "a Deferred"))

    def _describe(self, method: str, error: BaseException) -> str:
        problem = error if isinstance(error, BrokenContract) else f"raised {type(error).__name__}: {error}"
        return f"{method_name(self._target, method)} {problem}"


def _invalid(result: object, expected: str) -> BrokenContract:
    return BrokenContract(f"returned {reprlib.repr(result)}, and not {expected}")


class _Storage(_StandIn):
    """A store, or a writer, reader or receiver of snapshots."""

    _place = "the snapshots"

    def _call(self, method: str, *arguments: object, check: _Check, allowed: _Allowed = ()) -> Any:
        """Call a method that returns its result at once."""
        try:
            result = getattr(self._target, method)(*arguments)
            if expected := check(result):
                raise _invalid(result, expected)
        except Exception as error:
            if isinstance(error, (ConsensusError, *allowed)):
                raise
            self._node.lifecycle.fail(blame := self._blame(method, Failure()))  # the caller may only be a peer
            raise blame from error
        return result

    def _defer(self, method: str, *arguments: object, check: _Check | None = None, allowed: _Allowed = ()) -> Any:
        """Call a method that returns a Deferred.

        :param allowed: the errors that its contract names, beside those of the toolkit.
        """
        waiting = self._node.lifecycle.guard(self._start(method, *arguments))
        return self._watch(waiting, method, check, (CancelledError, *allowed))

    def _watch(self, waiting: Deferred[Any], method: str, check: _Check | None, allowed: _Allowed) -> Any:
        self._waits.begin(waiting, self._target, method)
        return waiting.addBoth(self._ended, waiting, method, check, allowed)

    def _ended(self, result: Any, key: object, method: str, check: _Check | None, allowed: _Allowed) -> Any:
        self._waits.end(None, key)
        if check is not None and not isinstance(result, Failure):
            try:
                if expected := check(result):
                    raise _invalid(result, expected)
            except Exception:  # a value of the wrong type can make the check itself fail
                result = Failure()
        if isinstance(result, Failure) and not result.check(ConsensusError, *allowed):
            raise self._blame(method, result) from result.value
        return result

    def _blame(self, method: str, failure: Failure) -> StorageFailed:
        if not failure.check(BrokenContract) and not self._node.lifecycle.over:  # a closed store may raise anything
            self._node.log.failure("{name} has failed", failure, name=method_name(self._target, method))
        return StorageFailed(method, self._place, self._describe(method, error_in(failure)))

    def _require(self, **attributes: Any) -> None:
        """Check the types of attributes that the target must have by now."""
        for name, kind in attributes.items():
            if not hasattr(self._target, name) or not isinstance(getattr(self._target, name), kind):
                raise BrokenContract(f"has left {name} unset, or of the wrong type")


class _LogStore(_Storage):
    _place = "the log"
    _started = _durable = 0
    """How many writes have started, and how many of them have fired."""

    def open(self) -> Any:
        return self._defer("open", check=self._check_recovered)

    def _check_recovered(self, state: object) -> str:
        if not isinstance(state, RecoveredState):
            return "a RecoveredState"
        if not all(map(isinstance, (state.hard_state, state.configs), (HardState, Sequence))):
            return "one with a hard_state, and a tuple of configs"
        self._require(identity=Identity, run_id=RunId, known_run_ids=object, full=object, needs_purge=object)
        first = state.purged.index + 1
        last = state.last.index
        if last >= first and not (state.terms and state.terms[0][0] <= first and state.terms[-1][1] == state.last.term):
            return "one whose terms cover the log"
        if state.tail and _check_entries(last - len(state.tail) + 1, last, state.tail):
            return "one whose tail ends the log"
        return ""

    def adopt(self, identity: Identity) -> Any:
        return self._defer("adopt", identity)

    def save_run_ids(self, known_run_ids: object) -> Any:
        return self._defer("save_run_ids", known_run_ids)

    def write(self, write: LogWrite) -> Any:
        self._started += 1
        check = partial(self._check_order, self._started)
        return self._watch(self._start("write", write), "write", check, ())  # the node never cancels it

    def _check_order(self, number: int, _result: object) -> str:
        """A write that fires stands for the earlier ones, which would be acknowledged without being durable."""
        if number != self._durable + 1:
            raise BrokenContract("fired before an earlier write had succeeded")
        self._durable = number
        return ""

    def space(self, keep: int) -> Any:
        return self._defer("space", keep, check=_check_space)

    def read(self, first: int, last: int, max_bytes: int) -> Any:
        return self._defer("read", first, last, max_bytes, check=partial(_check_entries, first, last))

    def purge(self, upto: LogId) -> Any:
        return self._defer("purge", upto)


def _check_space(space: object) -> str:
    sizes = (space.free, space.needed, space.total) if isinstance(space, DiskSpace) else (None,)
    return "" if all(isinstance(each, Real) for each in sizes) else "a DiskSpace with numbers"


def _check_entries(first: int, last: int, entries: object) -> str:
    if isinstance(entries, Sequence) and 0 < len(entries) <= last - first + 1:
        indexes = [each.index if isinstance(each, Entry) else None for each in entries]
        if indexes == list(range(first, first + len(entries))):
            return ""
    return f"a list that begins with entry {first}, has no gap, and ends by entry {last}"


_NEWEST = _instance_of(Manifest | None, "a Manifest or None")


class _SnapshotStore(_Storage):
    def open(self) -> Any:
        return self._defer("open", check=self._check_opened)

    def _check_opened(self, manifest: object) -> str:
        self._require(reserved_bytes=int)
        return _NEWEST(manifest) or ("" if manifest == self.newest() else "the manifest that newest returns")

    def newest(self) -> Any:
        return self._call("newest", check=_NEWEST)

    def reader(self) -> _Reader:
        return _Reader(self._node, self._call("reader", check=_check_stream, allowed=(LookupError,)))

    def reclaim(self) -> Any:
        return self._defer("reclaim")

    def reserve_space(self, size: int, keep: int) -> Any:
        return self._defer("reserve_space", size, keep)

    def writer(self, point: SnapshotPoint) -> _Writer:
        writer = self._call("writer", point, check=lambda made: "" if hasattr(made, "write") else "a writer")
        return _Writer(self, writer, point, allowed=())

    def receiver(self, manifest: Manifest) -> _Receiver:
        receiver = self._call("receiver", manifest, check=_check_receiver, allowed=(ValueError,))
        return _Receiver(self, receiver, manifest.point, allowed=(ValueError,))


def _check_stream(stream: object) -> str:
    return "" if isinstance(getattr(stream, "manifest", None), Manifest) else "an object with a manifest"


def _check_receiver(receiver: object) -> str:
    has_both = isinstance(getattr(receiver, "position", None), tuple) and hasattr(receiver, "complete")
    return _check_stream(receiver) or ("" if has_both else "an object with position and complete")


class _Writer(_Storage):
    def __init__(self, store: _SnapshotStore, target: Any, point: SnapshotPoint, allowed: _Allowed) -> None:
        super().__init__(store._node, target)
        self._store = store
        self._last = point.last
        self._allowed = allowed

    def write(self, *arguments: object) -> Any:
        return self._defer("write", *arguments, allowed=self._allowed)

    def publish(self) -> Any:
        return self._defer("publish", check=self._check_published, allowed=self._allowed)

    def _check_published(self, manifest: object) -> str:
        """The log is purged next, so the snapshot has to be there."""
        if not isinstance(manifest, Manifest) or manifest.point.last != self._last:
            return f"the Manifest of the snapshot at {self._last}"
        if (newest := self._store.newest()) is None or newest.point.last < self._last:
            raise BrokenContract("has succeeded, but newest does not return that snapshot")
        return ""

    def abort(self) -> Any:
        return self._defer("abort")


class _Receiver(_Writer):
    def write(self, *arguments: Any) -> Any:
        part, offset, data = arguments
        check = partial(self._check_progress, self._bytes_from(part, offset) - len(data))
        return self._defer("write", *arguments, check=check, allowed=self._allowed)

    def _check_progress(self, missing: int, _result: object) -> str:
        """The leader would go on sending for ever."""
        if self._bytes_from(*self._target.position) != missing or bool(self._target.complete) == bool(missing):
            raise BrokenContract("has succeeded, but position or complete does not show that")
        return ""

    def _bytes_from(self, part: int, offset: int) -> int:
        manifest: Manifest = self._target.manifest
        return sum(size for size, _ in manifest.parts[part:]) - offset


class _Reader(_Storage):
    _empty_chunks = 0

    def close(self) -> None:
        self._call("close", check=lambda _: "")

    def read(self, part: int, offset: int, size: int) -> Any:
        most = min(size, self._target.manifest.parts[part][0] - offset)

        def check(data: object) -> str:
            return "" if isinstance(data, bytes) and min(1, most) <= len(data) <= most else f"1 to {most} bytes"

        return self._defer("read", part, offset, size, check=check)

    def next_chunk(self) -> Any:
        return self._defer("next_chunk", check=self._check_chunk)

    def _check_chunk(self, chunk: object) -> str:
        self._empty_chunks += chunk == b""
        if chunk == b"" and self._empty_chunks > self._target.manifest.size:  # more than it can contain
            return "None at the end"
        return "" if isinstance(chunk, bytes | None) else "bytes or None"


class _Network(_StandIn):
    def call(
        self, address: str, envelope: Envelope, request: RpcRequest, timeout: float, progress: Progress | None = None
    ) -> Any:
        waiting = self._start("call", address, envelope, request, timeout, progress)
        if not isinstance(request, AppendRequest | HeartbeatRequest):  # for these, every failure means the same
            waiting = self._node.lifecycle.guard(waiting)
        self._waits.begin(waiting, self._target, "call", timeout)
        return waiting.addBoth(self._ended, waiting, address, ENDPOINT_OF[type(request)].reply)

    def _ended(self, result: Any, key: object, address: str, reply: type) -> Any:
        self._waits.end(None, key)
        if isinstance(result, reply):
            return result
        if not isinstance(result, Failure):
            result = Failure(_invalid(result, f"a {reply.__name__}"))
        if result.check(ConsensusError, CancelledError):
            return result
        raise PeerUnreachable(address, self._blame("call", result), sent=True)

    def transport(self, address: str) -> str:
        try:
            if isinstance(word := self._target.transport(address), str):
                return word
            raise _invalid(word, "a str")
        except Exception:  # the status has to work
            self._blame("transport", Failure())
            return ""

    def _blame(self, method: str, failure: Failure) -> str:
        self._node.lifecycle.background_tasks.failed_once(f"calling {method_name(self._target, method)}", failure)
        return self._describe(method, error_in(failure))
