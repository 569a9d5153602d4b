"""What a state has beside the application's data: its stored calls, and the migrations and releases that it has seen.

Each record is a pair of byte strings. A machine keeps all of them in memory, and saves them with its data.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from itertools import dropwhile, takewhile
from struct import Struct
from typing import TYPE_CHECKING, Final, NamedTuple, TypeAlias

from sortedcontainers import SortedList

from ..._encoding import cbor
from ..._encoding.method_calls import method_in
from ._schedules import NEVER_MS, moment_at

if TYPE_CHECKING:
    from ...storage import ApplyContext

TIMER: Final = b"T"
"""Followed by the key of the call, which is the same for equal calls. The value is a :class:`StoredCall`."""
SCHEDULE: Final = b"S"
"""Followed by the name of a method. The value is a :class:`StoredCall`. No release removes it."""
TASK: Final = b"K"
"""Followed by the id of a cluster, a ``context.index`` in 8 bytes, and a number in 4. The value is a
:class:`StoredCall`."""
RETURNED: Final = b"F"
"""Followed by the rest of the key of a task. The value is the :class:`StoredCall` that the task has returned."""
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
KEYS: Final = b"Y"
"""The value has, by the name of a command, the shape with which the keys of its timers were made."""
FIELD: Final = b"D"
"""Followed by the name of a field that a release has declared. The value is empty. Those of the release that leads were
written after :data:`LEADING`, and all others before it."""
DROPPED: Final = FIELD + b"-"
"""Followed by the path of a stored attribute or member of an enum that a release has lacked. Value and order are as for
:data:`FIELD`."""
MIGRATIONS: Final = b"N"
"""The value has the names of the migrations of the release that leads, each with whether it is additive."""
FORMER_CALLS: Final = b"B"
"""The value has, for each method that the release that leads has removed or declares differently, whether it was a
command, and the former shape of its call."""
MIGRATED: Final = b"U"
"""The value lists the non-additive migrations of the release that leads which the last one to have passed lacks."""
OVERWRITTEN: Final = b"W"
"""Followed by the name of a non-additive migration that has run. It is empty until a release without that writes."""
TRIALS: Final = b"V"
"""The value lists the releases that are on probation or have failed: each id, followed by its ``Trial``."""
VERDICTS: Final = b"J"
"""The value has the other attributes of ``Verdicts``, by their names."""

RecordChange: TypeAlias = tuple[bytes, bytes | None]
"""A key, and its new value; None to remove the record."""

HELD_MS: Final = NEVER_MS // 2
"""When a task is due that only an operator can run again. With ``NEVER_MS``, it would count as removed."""

# The errors of a task that start with these names decide how it runs again.
INVALID_RESULT = "InvalidTaskResult"
ATTEMPT_LOST = "AttemptLost"
LEADER_CHANGED = "LeaderChanged"

SUSPECTED: Final = f"{ATTEMPT_LOST}: once again,"
"""The start of the error of a task that has lost two or more attempts in a row."""

_STORED_CALLS: Final = (TIMER, SCHEDULE, TASK, RETURNED)
_HEAD: Final = Struct("<qQ?qIHH")
_LENGTH: Final = Struct("<I")
_FIRST_PAUSE_MS = 1000
"""The pause after the first failure of a stored call. It doubles with each further failure."""
_LAST_PAUSE_MS = 600_000
"""The longest such pause."""
_MAX_DOUBLINGS: Final = 20


class StoredCall(NamedTuple):
    """A timer, a schedule or a task.

    :param call: with all its arguments, so that a change of a default does not affect it.
    :param due_ms: in cluster time, or else by the wall clock.
    :param set_ms: the cluster time at which it was stored.
    :param is_by_wall_clock: whether ``due_ms`` is in milliseconds since 1970.
    :param last_run_ms: for a schedule, the time of its last run by the wall clock. For a task, the number of
        the last attempt that a leader has started.
    :param failures: how often it has failed.
    :param error: with what it has failed last.
    :param defaulted: the names of the arguments that its caller has left to their defaults, separated by spaces.
    """

    call: bytes
    due_ms: int
    set_ms: int
    is_by_wall_clock: bool = False
    last_run_ms: int = 0
    failures: int = 0
    error: str = ""
    defaulted: str = ""

    def encode(self) -> bytes:
        """Return the value of its record."""
        error = self.error.encode()
        defaulted = self.defaulted.encode()
        return _HEAD.pack(*self[1:-2], len(error), len(defaulted)) + error + defaulted + self.call

    @classmethod
    def decode(cls, value: bytes) -> StoredCall:
        """Return the call in a record."""
        due_ms, set_ms, is_by_wall_clock, last_run_ms, failures, error_bytes, name_bytes = _HEAD.unpack_from(value)
        middle = _HEAD.size + error_bytes
        end = middle + name_bytes
        error = value[_HEAD.size : middle].decode()
        defaulted = value[middle:end].decode()
        return cls(value[end:], due_ms, set_ms, is_by_wall_clock, last_run_ms, failures, error, defaulted)

    @property
    def is_started(self) -> bool:
        """Whether the last attempt of a task has no outcome."""
        return self.last_run_ms > self.failures

    def failed(self, error: str, now_ms: int) -> StoredCall:
        """Return the call as it is after a failure: due again after a pause."""
        pause_ms = min(_FIRST_PAUSE_MS << min(self.failures, _MAX_DOUBLINGS), _LAST_PAUSE_MS)
        return self._replace(due_ms=now_ms + pause_ms, failures=self.failures + 1, error=error)


def task_key(cluster_id: bytes, index: int, number: int) -> bytes:
    """Return the key of a task. Within a cluster, keys are in the order in which their tasks were enqueued."""
    return TASK + cluster_id + index.to_bytes(8) + number.to_bytes(4)


def task_id(key: bytes) -> str:
    """Return the id of a task, or of the call that it has returned."""
    return f"{key[1:-12].hex()}-{int.from_bytes(key[-12:-4])}-{int.from_bytes(key[-4:])}"


class Queue(NamedTuple):
    """Names the stored calls that are kept in one order.

    :param kind: the first byte of their keys.
    """

    kind: bytes
    method: str
    is_by_wall_clock: bool


class Calls:
    """The stored calls of one :class:`Queue`."""

    def __init__(self) -> None:
        self.due: SortedList[tuple[int, bytes]] = SortedList()
        """Their deadlines and keys."""
        self.set: SortedList[int] = SortedList()
        """For tasks, when each was enqueued."""
        self.errors: dict[bytes, str] = {}
        """By key, for those that have failed; the latest last. An orderly change of the leader does not count."""

    def copy(self) -> Calls:
        """Return calls that can be changed independently."""
        made = Calls()
        made.due = self.due.copy()
        made.set = self.set.copy()
        made.errors = self.errors.copy()
        return made


class Leading(NamedTuple):
    """The release whose code runs commands.

    :param number: its number.
    :param since: the index in the log at which it took over.
    :param cluster_id: the cluster in which it did. A restored cluster has another id.
    """

    number: int = 0
    since: int = 0
    cluster_id: bytes = b""

    def encode(self) -> bytes:
        """Return the value of its record."""
        return cbor.dumps(list(self))


class Records:
    """The records of a state, with an index of its stored calls."""

    def __init__(self, items: Iterable[RecordChange] = ()) -> None:
        self.items: dict[bytes, bytes] = {}
        """Change it only with :meth:`update`."""
        self.releases: dict[bytes, bytes] = {}
        """The records that are about releases and migrations, the latest last. Each change replaces the dict."""
        self.queues: dict[Queue, Calls] = {}
        """None of them is empty."""
        self.update(items)

    def copy(self) -> Records:
        """Return records that can be changed independently."""
        made = Records()
        made.items = self.items.copy()
        made.releases = self.releases
        made.queues = {queue: each.copy() for queue, each in self.queues.items()}
        return made

    def update(self, changes: Iterable[RecordChange]) -> None:
        """Add, replace and remove records."""
        for key, value in changes:
            old = self.items.pop(key, None)
            if value is not None:
                self.items[key] = value
            if key.startswith(_STORED_CALLS):
                self._index(key, old, value)
            elif not key.startswith(PAUSE):
                others = {other: each for other, each in self.releases.items() if other != key}
                self.releases = others if value is None else others | {key: value}

    def _index(self, key: bytes, old: bytes | None, new: bytes | None) -> None:
        kind = key[:1]
        if old is not None:
            stored = StoredCall.decode(old)
            calls = self.queues[queue := Queue(kind, method_in(stored.call), stored.is_by_wall_clock)]
            calls.due.remove((stored.due_ms, key))
            calls.set.discard(stored.set_ms)
            calls.errors.pop(key, None)
            if not calls.due:
                del self.queues[queue]
        if new is not None:
            stored = StoredCall.decode(new)
            queue = Queue(kind, method_in(stored.call), stored.is_by_wall_clock)
            calls = self.queues.get(queue) or self.queues.setdefault(queue, Calls())
            calls.due.add((stored.due_ms, key))
            if kind == TASK:
                calls.set.add(stored.set_ms)
            if stored.failures and not (kind == TASK and stored.error.startswith(f"{LEADER_CHANGED}:")):
                calls.errors[key] = stored.error

    def next_command(self, context: ApplyContext) -> tuple[int, bytes] | None:
        """Return the cluster time at which the first stored call other than a task may run, and its key."""
        firsts = []
        for (kind, method, is_by_wall_clock), calls in self.queues.items():
            due_ms, key = calls.due[0]
            if kind != TASK and due_ms != NEVER_MS:
                due_ms += is_by_wall_clock * (context.elapsed_ms - context.time_ms)
                firsts.append((max(due_ms, self._paused_until(method)), key))
        return min(firsts, default=None)

    def _paused_until(self, method: str) -> int:
        pause = self.items.get(PAUSE + method.encode())
        return -NEVER_MS if pause is None else int.from_bytes(pause)

    def count_timers(self) -> int:
        """Return the number of timers, including the calls that tasks have returned."""
        return sum(len(calls.due) for queue, calls in self.queues.items() if queue.kind in (TIMER, RETURNED))

    def stored_calls(self) -> Iterator[tuple[bytes, StoredCall]]:
        """Iterate over the keys and calls of all timers, schedules and tasks, in no particular order."""
        return ((key, StoredCall.decode(value)) for key, value in self.items.items() if key.startswith(_STORED_CALLS))

    def former_fields(self) -> list[str]:
        """Return the fields that an earlier release has declared, and that the one that leads does not."""
        earlier = takewhile(lambda key: key != LEADING, self.releases)
        return [key.removeprefix(FIELD).decode() for key in earlier if key.startswith(FIELD)]

    def dropped_paths(self) -> list[str]:
        """Return the paths of the stored attributes and members of enums that the release that leads lacks."""
        later = dropwhile(lambda key: key != LEADING, self.releases)
        return [key.removeprefix(DROPPED).decode() for key in later if key.startswith(DROPPED)]

    @property
    def leading(self) -> Leading:
        """The release that leads. Its number is 0 if none has led yet."""
        return Leading(*cbor.loads(self.releases[LEADING])) if LEADING in self.releases else Leading()


def for_new_cluster(records: Mapping[bytes, bytes]) -> dict[bytes, bytes]:
    """Return records for a cluster whose time starts over, as after the import of a database file.

    The old cluster's time had reached at least the moment at which the newest call was stored.
    """
    calls = {key: StoredCall.decode(value) for key, value in records.items() if key.startswith(_STORED_CALLS)}
    now_ms = max((each.set_ms for each in calls.values()), default=0)
    made = {key: value for key, value in records.items() if not key.startswith(PAUSE)}
    for key, each in calls.items():
        due_ms = each.due_ms if each.is_by_wall_clock or each.due_ms == HELD_MS else max(0, each.due_ms - now_ms)
        made[key] = each._replace(due_ms=due_ms, set_ms=0).encode()
    made.setdefault(LEADING, Leading().encode())  # so that ``on_new_cluster`` is pending
    return made


def join_changes(records: Mapping[bytes, bytes | None], data: bytes) -> bytes:
    """Return the changes of an entry: those of the records, and those of the application's data."""
    if not records:
        return data and _LENGTH.pack(0) + data
    encoded = cbor.dumps([list(each) for each in records.items()], canonical=False)
    return b"".join((_LENGTH.pack(len(encoded)), encoded, data))  # unlike +, it lets other threads run meanwhile


def _describe_call(key: bytes, value: bytes | None) -> str:
    kind = key[:1]
    rest = key[1:]
    if kind in (TIMER, SCHEDULE):
        what = f"a timer of {method_in(rest)}" if kind == TIMER else f"the schedule of {rest.decode(errors='replace')}"
    else:
        what = f"the task {task_id(key)}" if kind == TASK else f"the call that the task {task_id(key)} has returned"
    stored = None if value is None else StoredCall.decode(value)
    if stored is None or stored.due_ms == NEVER_MS:
        return f"remove {what}"
    if kind in (TASK, RETURNED):
        what += f" ({method_in(stored.call)})"
    if kind == TASK and stored.is_started:
        return f"start {what}"
    if stored.failures:
        return f"{'hold' if stored.due_ms == HELD_MS else 'retry'} {what}, after failure {stored.failures}"
    if kind == TASK:
        return f"enqueue {what}"
    if stored.is_by_wall_clock:
        return f"set {what}, due at {moment_at(stored.due_ms):%Y-%m-%d %H:%M:%S} UTC"
    return f"set {what}, due in {(stored.due_ms - stored.set_ms) / 1000:g} s"


def describe_records(changes: Iterable[RecordChange]) -> Iterator[str]:
    """Yield a line for each change of a record that an operator may want to see."""
    for key, value in changes:
        kind = key[:1]
        name = key[1:].decode(errors="replace")
        if kind in _STORED_CALLS:
            yield _describe_call(key, value)
        elif kind == PAUSE:
            yield f"{'pause' if value else 'resume'} the timers of {name}"
        elif kind == MIGRATION:
            yield f"record the migration {name}"
        elif kind == RELEASE and value:
            yield f"release {int.from_bytes(value)} ({name}) leads"
        elif kind == OVERWRITTEN and value:
            yield f"record a write by a release without the migration {name}"
        elif kind == TRIALS and value:
            for release_id, _, failure, *_ in cbor.loads(value):
                yield f"release {release_id} " + (f"has failed: {failure}" if failure else "is on probation")


def split_changes(changes: bytes) -> tuple[list[RecordChange], bytes]:
    """Return the two parts of the changes of an entry, which must not be empty."""
    end = _LENGTH.size + _LENGTH.unpack_from(changes)[0]
    return cbor.loads(changes[_LENGTH.size : end]) if end > _LENGTH.size else [], changes[end:]
