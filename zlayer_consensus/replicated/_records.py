"""What a state has beside the application's data: its timers, and the migrations and releases that it has seen.

Each record is a pair of byte strings. A machine keeps all of them in memory, and saves them with its data.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from struct import Struct
from typing import Final, NamedTuple, TypeAlias

from sortedcontainers import SortedList

from .._encoding import cbor
from .._encoding.evaluated import method_in

TIMER: Final = b"T"
"""Followed by the call without its default arguments. The value is a :class:`Timer`."""
PAUSE: Final = b"P"
"""Followed by the name of a method. The value is the cluster time before which none of its timers runs."""
MIGRATION: Final = b"M"
"""Followed by the name of a migration that has run. The value is the hash of its text, or empty for a function."""
RELEASE: Final = b"R"
"""Followed by the id of a release. The value is its number."""
LEADING: Final = b"L"
"""The value is a :class:`Leading`."""
CALLS: Final = b"C"
"""The value has the shapes of the calls of the release that leads, by the names of their methods."""

RecordChange: TypeAlias = tuple[bytes, bytes | None]
"""A key, and its new value; None to remove the record."""

_TIMER_HEAD: Final = Struct("<QQIH")
_LENGTH: Final = Struct("<I")


class Timer(NamedTuple):
    """A call that is due at a cluster time.

    :param call: with all its arguments, so that a change of a default does not affect it.
    :param set_ms: the cluster time at which it was stored.
    :param failures: how often it has failed.
    :param error: with what it has failed last.
    """

    call: bytes
    due_ms: int
    set_ms: int
    failures: int = 0
    error: str = ""

    def encode(self) -> bytes:
        """Return the value of its record."""
        error = self.error.encode()
        return _TIMER_HEAD.pack(self.due_ms, self.set_ms, self.failures, len(error)) + error + self.call

    @classmethod
    def decode(cls, value: bytes) -> Timer:
        """Return the timer in a record."""
        due_ms, set_ms, failures, length = _TIMER_HEAD.unpack_from(value)
        end = _TIMER_HEAD.size + length
        return cls(value[end:], due_ms, set_ms, failures, value[_TIMER_HEAD.size : end].decode())


class Leading(NamedTuple):
    """The release whose code runs commands.

    :param number: its number.
    :param since: the ``context.index`` at which it took over.
    :param cluster_id: the cluster in which it did. A restored cluster has another id.
    """

    number: int = 0
    since: int = 0
    cluster_id: bytes = b""

    def encode(self) -> bytes:
        """Return the value of its record."""
        return cbor.dumps(list(self))


class Records:
    """The records of a state, with an index of its timers."""

    def __init__(self, items: Iterable[RecordChange] = ()) -> None:
        self.items: dict[bytes, bytes] = {}
        """Change it only with :meth:`update`."""
        self.releases: dict[bytes, bytes] = {}
        """The records that are about releases and migrations. Each change replaces the dict."""
        self._due: dict[str, SortedList[tuple[int, bytes]]] = {}
        """For each method that has timers, their deadlines and keys."""
        self._failing: dict[str, dict[bytes, str]] = {}
        """For each method that has timers that have failed, their errors by key."""
        self.update(items)

    def copy(self) -> Records:
        """Return records that can be changed independently."""
        made = Records()
        made.items, made.releases = self.items.copy(), self.releases
        made._due = {method: each.copy() for method, each in self._due.items()}
        made._failing = {method: each.copy() for method, each in self._failing.items()}
        return made

    def update(self, changes: Iterable[RecordChange]) -> None:
        """Add, replace and remove records."""
        for key, value in changes:
            old = self.items.pop(key, None)
            if value is not None:
                self.items[key] = value
            if key.startswith(TIMER):
                self._index(key, old, value)
            elif value is not None and not key.startswith(PAUSE):
                self.releases = {**self.releases, key: value}

    def _index(self, key: bytes, old: bytes | None, new: bytes | None) -> None:
        method = method_in(key[1:])
        if old is not None:
            self._due[method].remove((Timer.decode(old).due_ms, key))
            self._failing[method].pop(key, None)
            if not self._due[method]:
                del self._due[method], self._failing[method]
        if new is not None:
            if method not in self._due:
                self._due[method], self._failing[method] = SortedList(), {}
            timer = Timer.decode(new)
            self._due[method].add((timer.due_ms, key))
            if timer.failures:
                self._failing[method][key] = timer.error

    def next_timer(self) -> tuple[int, bytes] | None:
        """Return the cluster time at which the first timer may run, and its key."""
        firsts = ((max(each[0][0], self._paused_until(method)), each[0][1]) for method, each in self._due.items())
        return min(firsts, default=None)

    def _paused_until(self, method: str) -> int:
        return int.from_bytes(self.items.get(PAUSE + method.encode(), b""))

    def count_timers(self) -> int:
        """Return the number of timers."""
        return sum(map(len, self._due.values()))

    def timers(self) -> Iterator[Timer]:
        """Iterate over all timers, in no particular order."""
        return (Timer.decode(value) for key, value in self.items.items() if key.startswith(TIMER))

    def failing(self) -> list[tuple[str, int, str]]:
        """Return the methods whose timers have failed, each with the number of these timers and the latest error."""
        return [(method, len(each), next(reversed(each.values()))) for method, each in self._failing.items() if each]

    @property
    def leading(self) -> Leading:
        """The release that leads. Its number is 0 if none has led yet."""
        return Leading(*cbor.loads(self.releases[LEADING])) if LEADING in self.releases else Leading()


def for_new_cluster(records: Mapping[bytes, bytes]) -> dict[bytes, bytes]:
    """Return records for a cluster whose time starts over, as after the import of a database file.

    The old cluster's time had reached at least the moment at which the newest timer was set.
    """
    timers = {key: Timer.decode(value) for key, value in records.items() if key.startswith(TIMER)}
    now_ms = max((each.set_ms for each in timers.values()), default=0)
    made = {key: value for key, value in records.items() if not key.startswith(PAUSE)}
    made |= {key: each._replace(due_ms=max(0, each.due_ms - now_ms), set_ms=0).encode() for key, each in timers.items()}
    made.setdefault(LEADING, Leading().encode())  # so that ``on_new_cluster`` is pending
    return made


def join_changes(records: Mapping[bytes, bytes | None], data: bytes) -> bytes:
    """Return the changes of an entry: those of the records, and those of the application's data."""
    if not records:
        return data and _LENGTH.pack(0) + data
    encoded = cbor.dumps([list(each) for each in records.items()], canonical=False)
    return b"".join((_LENGTH.pack(len(encoded)), encoded, data))  # unlike +, it lets other threads run meanwhile


def describe_records(changes: Iterable[RecordChange]) -> Iterator[str]:
    """Yield a line for each change of a record that an operator may want to see."""
    for key, value in changes:
        kind, name = key[:1], key[1:].decode(errors="replace")
        if kind == TIMER and value is None:
            yield f"remove a timer of {method_in(key[1:])}"
        elif kind == TIMER and value is not None:
            timer = Timer.decode(value)
            verb = "postpone" if timer.failures else "set"
            yield f"{verb} a timer of {method_in(key[1:])}, due in {(timer.due_ms - timer.set_ms) / 1000:g} s"
        elif kind == PAUSE:
            yield f"pause the timers of {name}"
        elif kind == MIGRATION:
            yield f"record the migration {name}"
        elif kind == RELEASE:
            yield f"release {int.from_bytes(value or b'')} ({name}) leads"


def split_changes(changes: bytes) -> tuple[list[RecordChange], bytes]:
    """Return the two parts of the changes of an entry, which must not be empty."""
    end = _LENGTH.size + _LENGTH.unpack_from(changes)[0]
    return cbor.loads(changes[_LENGTH.size : end]) if end > _LENGTH.size else [], changes[end:]
