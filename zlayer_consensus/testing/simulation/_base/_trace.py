"""The checksum of a run, and its readable trace."""

from __future__ import annotations

import zlib
from collections.abc import Callable
from enum import Enum
from struct import Struct
from typing import Any, NamedTuple

from twisted.python.failure import Failure

from ....network import SnapshotChunk
from ....raft import AppendReply, AppendRequest, Entry, LogId, VoteReply
from ..._node_internals import NodeInternals
from ..._simfs import SimulatedFileSystem
from ._time import Timeline

_EVENT = Struct("<dII")
_MESSAGE = Struct("<dIII")
_ARROWS = {"request": "->", "execute": "<-", "reply": "=>", "error": "=>"}
# Fields that are of no use to a reader of the trace.
_OMITTED = {"campaign", "stream", "context", "digest", "incarnation", "cluster_id"}


class Line(NamedTuple):
    """One line of a trace.

    :param time: simulated seconds.
    :param node: the node in which it happens, or 0.
    :param category: ``message``, ``state``, ``disk``, ``log`` or ``event``.
    """

    time: float
    node: int
    category: str
    text: str

    def __str__(self) -> str:
        """Return the line with aligned columns."""
        return f"{self.time:12.6f}  {self.node or '-':>2}  {self.text}"


class Recorder:
    """Computes the checksum of a run, and writes its trace.

    :param write: called with each line; None for no trace.
    :param disk: whether the trace has the operations of the disks, too.
    """

    def __init__(self, timeline: Timeline, write: Callable[[Line], object] | None, *, disk: bool) -> None:
        self.digest = 0
        """The checksum, which is equal for equal runs. It covers all events and messages with their times."""
        self.write = write
        self._timeline = timeline
        self._disk = disk
        self._codes: dict[tuple[str, type], int] = {}
        self._states: dict[NodeInternals, tuple[Any, ...]] = {}
        self._files: dict[SimulatedFileSystem, int] = {}

    def event(self, what: str, fields: tuple[object, ...]) -> None:
        """Record an event in the checksum and in the trace."""
        text = f"{what} {' '.join(map(str, fields))}" if fields else what
        self.digest = zlib.crc32(text.encode(), self.digest)
        if self.write is not None:
            self._line(self._timeline.node_id, "event", text)

    def step(self, node_id: int, internals: NodeInternals, files: SimulatedFileSystem) -> None:
        """Record the end of an event in a node's process."""
        timeline = self._timeline
        data = _EVENT.pack(timeline.now, node_id, timeline.events)
        self.digest = zlib.crc32(data, self.digest)
        if self.write is not None:
            if self._disk:
                self._operations(node_id, files)
            self._state(node_id, internals)

    def message(self, kind: str, sender: int, target: int, message: Any) -> None:
        """Record that a request is sent or arrives, or that its response is sent."""
        key = (kind, type(message))
        code = self._codes.get(key)
        if code is None:
            code = self._codes[key] = zlib.crc32(f"{kind} {type(message).__name__}".encode())
        self.digest = zlib.crc32(_MESSAGE.pack(self._timeline.now, sender, target, code), self.digest)
        if self.write is not None:
            here, there = (sender, target) if kind == "request" else (target, sender)
            self._line(here, "message", f"{_ARROWS[kind]} {there}  {brief(message)}")

    def logged(self, level: str, text: str) -> None:
        """Trace a log message. It is left out of the checksum, because it may contain addresses of objects."""
        self._line(self._timeline.node_id, "log", f"says {level}: {text}")

    def cover(self, *contents: object) -> None:
        """Add values to the checksum, by their ``repr``."""
        self.digest = zlib.crc32(repr(contents).encode(), self.digest)

    def _line(self, node: int, category: str, text: str) -> None:
        assert self.write is not None
        self.write(Line(self._timeline.now, node, category, text))

    def _operations(self, node_id: int, files: SimulatedFileSystem) -> None:
        seen = self._files.setdefault(files, 0)
        for operation, path in files.operations[seen:]:
            self._line(node_id, "disk", f"{operation} {path}")
        self._files[files] = len(files.operations)

    def _state(self, node_id: int, internals: NodeInternals) -> None:
        core = internals.core
        if core is None:
            return
        applied = internals.applied
        state = (core.role.value, core.term, core.leader_id, core.last, core.durable, core.commit_index, applied)
        before = self._states.get(internals, (None,) * len(state))
        if before == state:
            return
        self._states[internals] = state
        role, term, leader = state[:3]
        if state[:3] != before[:3]:
            if role == "leader":
                led = ""
            elif leader:
                led = f", led by {leader}"
            else:
                led = ", without a leader"
            self._line(node_id, "state", f"is {role} in term {term}{led}")
        if state[3:] != before[3:]:
            text = f"last {brief(core.last)}, durable {core.durable}, commit {core.commit_index}, applied {applied}"
            self._line(node_id, "state", text)


def brief(value: Any) -> str:
    """Return a short description of a message or of one of its fields."""
    if isinstance(value, LogId):
        return f"{value.index}@{value.term}"
    if isinstance(value, Enum):
        return str(value.name).lower()
    if isinstance(value, bytes):
        return f"{len(value)} bytes"
    if isinstance(value, Failure):
        return f"{value.type.__name__ if value.type else '?'}: {value.getErrorMessage()}"
    if isinstance(value, AppendRequest):
        return (
            f"AppendRequest term={value.term} seq={value.seq} prev={brief(value.prev)} "
            f"entries={_span(value.entries)} commit={value.commit}"
        )
    if isinstance(value, AppendReply):
        found = f"match={value.match}" if value.success else f"refused conflict={brief(value.conflict)}"
        return f"AppendReply term={value.term} seq={value.seq} {found} last={value.last_index}"
    if isinstance(value, VoteReply):
        decision = "granted" if value.granted else "refused"
        return f"VoteReply term={value.term}{' pre-vote' if value.pre_vote else ''} {decision}"
    if isinstance(value, SnapshotChunk):
        what = f"manifest={len(value.manifest)}b" if value.manifest else f"part={value.part}+{value.offset}"
        done = " done" if value.done else ""
        return f"SnapshotChunk term={value.term} last={brief(value.last)} {what} data={len(value.data)}b{done}"
    return _fields(value)


def _fields(value: Any) -> str:
    names = getattr(value, "__struct_fields__", getattr(type(value), "__dataclass_fields__", None))
    if names is None:
        return str(value)
    parts = [type(value).__name__]
    for name in names:
        field = getattr(value, name)
        if name in _OMITTED or field is False:
            continue
        if field is True:
            parts.append(name)
        elif isinstance(field, tuple) and not isinstance(field, LogId):
            parts.append(f"{name}={len(field)}")
        else:
            parts.append(f"{name}={brief(field)}")
    return " ".join(parts)


def _span(entries: tuple[Entry, ...]) -> str:
    if not entries:
        return "none"
    first = entries[0].index
    last = entries[-1].index
    return brief(entries[0].id) if first == last else f"{first}..{brief(entries[-1].id)}"
