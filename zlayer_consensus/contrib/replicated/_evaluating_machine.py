"""The contract of a state machine whose commands run only at the leader. See ``docs/contrib/evaluation.rst``."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from functools import partial
from typing import Any, Final, NamedTuple

from twisted.internet.defer import Deferred
from zope.interface import Attribute, Interface

from ..._calls.read_sets import ReadSet
from ..._seam import IOwnProcessor
from ...status import ReleaseStatus, TaskStatus
from ...storage import ApplyContext, IStateDigest, IStateMachine

QUERY_THREADS: Final = 4
"""How many queries a machine runs at a time, if it returns :class:`ThreadedQuery`."""


class Evaluation(NamedTuple):
    """The outcome of a call, and its changes.

    :param result: the encoded result; empty if there is an error.
    :param error: a ``DomainError`` for a refusal, ``StorageFull`` if the changes would not fit on the disk, or whatever
        else the call has raised.
    :param changes: for ``apply``. After an error they are empty, unless they remove or postpone a timer.
    """

    result: bytes = b""
    error: BaseException | None = None
    changes: bytes = b""


class Trial(NamedTuple):
    """What the state records about a release that is on probation, or has failed.

    :param handovers: how often it was given the lead.
    :param failure, method, text: ``failure``, ``failed_method`` and ``failure_text`` of :class:`ReleaseStatus`.
    """

    handovers: int
    failure: str = ""
    method: str = ""
    text: str = ""


class Sample(NamedTuple):
    """The share of a method's calls that have failed, and the number of these calls."""

    share: float = 0.0
    calls: int = 0


class Verdicts(NamedTuple):
    """What leaders have recorded to judge releases.

    :param trials: the releases that are on probation or have failed, by their ids; the latest last.
    :param shares: by method, how often calls fail with releases that have passed.
    :param stale: the ids of stale releases that have had to take over. They keep their low rank.
    """

    trials: Mapping[str, Trial]
    shares: Mapping[str, Sample]
    stale: tuple[str, ...] = ()


class ChangesTooLarge(Exception):
    """The result and the changes of a command exceed the limit that the node has given."""


class ChangesDiffer(Exception):
    """Committed changes have another effect at this member than at the leader. None of their batch was applied."""


class InvalidTaskResult(Exception):
    """A task has done its work, but what it has returned cannot be used. Its name is recorded in the state."""


class ThreadedQuery(NamedTuple):
    """What a machine returns for a query that runs in a thread, where a large result can be converted as well.

    :param run: gets the function that converts the result, and the state; returns what that function returns.
    :param start_batch: has one thread call functions with the present state or a later one; fires with the result of
        the last. Cancelling interrupts the thread. That takes a function only when it is about to call it, and stops
        at an exception, or earlier. The functions may run other queries, unless any of them records what it reads.
    """

    run: Callable[[Callable[[object], object], Any], object]
    start_batch: Callable[[Iterable[Callable[[Any], object]]], Deferred[Any]]

    def start(self, convert: Callable[[object], object]) -> Deferred[Any]:
        """Run this query alone; fires with its converted result."""
        return self.start_batch([partial(self.run, convert)])


class PausingQuery(NamedTuple):
    """What a machine returns for a query that runs in the node's thread for queries, while nothing is applied.

    :param run: gets the function that converts the result, and returns what that returns.
    :param revoke: called on the reactor's thread at the time limit. Entries are applied again afterwards, and the query
        must not affect the state or other queries if it goes on.
    :param progress: says what the query has spent its time on, or returns an empty string.
    """

    run: Callable[[Callable[[object], object]], object]
    revoke: Callable[[], object]
    progress: Callable[[], str]


class IStoredCall(Interface):
    """A call in the state that is due, such as a timer."""

    call: bytes = Attribute("The encoded call.")
    is_retry: bool = Attribute("Whether this timer, or this run of a schedule, has failed before.")

    def after_timeout(error: str, context: ApplyContext, pause_ms: int) -> bytes:
        """Return the changes that postpone the call after it has run for too long. The draft is closed by then.

        :param pause_ms: for so long, no stored call of the same method is due.
        """


class ITask(Interface):
    """A stored call that runs outside the state, at least once."""

    id: str = Attribute("The same in every attempt.")
    method: str = Attribute("The name of its method.")
    call: bytes = Attribute("The encoded call.")
    is_started: bool = Attribute("Whether the state records an attempt that has no outcome.")
    is_suspected: bool = Attribute("Whether it is not started, and its last two attempts were given up.")
    failures: int = Attribute("The number of its attempts that have ended.")

    def start() -> bytes:
        """Return the encoded command that records an attempt. It is refused if that must not run."""

    def give_up() -> bytes:
        """Return the encoded command that records the failure of an attempt which has no outcome."""

    def hand_back() -> bytes:
        """Return the encoded command that ends an attempt whose node is alive. It overrules :meth:`give_up`."""

    def run(max_bytes: int) -> tuple[bytes, BaseException | None]:
        """Make one attempt, in any thread; return the encoded command that records its outcome, and its exception.

        :param max_bytes: the limit for that command. With a larger call, the error is :class:`InvalidTaskResult`.
        """


class IDraft(Interface):
    """The leader's view of the state: the applied state, and the changes that it has evaluated since.

    A worker thread calls the methods, except for those that say otherwise. An exception of the application is a part of
    an :class:`Evaluation`. An exception that a method raises means that this host has failed, and stops the node.
    """

    is_batch_over: bool = Attribute("Whether :meth:`end_batch` has to be called before another evaluation.")

    def evaluate(call: bytes, context: ApplyContext, max_bytes: int) -> Evaluation:
        """Run a command, and keep its changes in the draft. If it raises anything, keep nothing.

        :param max_bytes: the limit for the result and the changes. Beyond it, the error is :class:`ChangesTooLarge`.
        :raises UnknownCall: if this release cannot decode the call. It has not run.
        """

    def next_due(context: ApplyContext) -> IStoredCall | None:
        """Return the stored call that has been due for longest, if there is one."""

    def evaluate_stored(stored: IStoredCall, context: ApplyContext, max_bytes: int) -> Evaluation:
        """Run a stored call like a command. Its changes remove it, or postpone it if it has failed."""

    def migrate(context: ApplyContext, cluster_id: bytes, log_index: int = 0) -> Evaluation:
        """Run all pending migrations as one, and record that this release leads. The draft is closed afterwards.

        :param log_index: from which it leads.
        """

    def join(changes: list[bytes]) -> bytes:
        """Return the changes of consecutive evaluations in this batch as one. None of them is empty."""

    def end_batch() -> None:
        """Release what a batch of evaluations holds, such as a transaction."""

    def progress() -> str:
        """Say what the latest evaluation has spent its time on, or return an empty string. Any thread may call this."""

    def close() -> None:
        """Revoke the draft, without waiting. Called on the reactor's thread, possibly during an evaluation.

        That evaluation may go on, but must neither affect the applied state nor keep ``apply`` from working.
        """


class IEvaluatingMachine(IStateMachine, IStateDigest, IOwnProcessor):
    """A state machine with two halves: a draft *evaluates* calls at the leader, and ``apply`` applies their changes.

    ``apply`` gets a list with the changes of consecutive entries, and runs no code of the application. It may return a
    Deferred, and may fail with :class:`ChangesDiffer`. A read that starts before that has fired sees either none or all
    of the changes.
    """

    state_kind: str = Attribute("Names the format of the state and of its changes. The log records it.")
    one_batch_at_a_time: bool = Attribute("Whether a batch can be evaluated only when all earlier ones are applied.")
    library: str = Attribute("The name and version of a library whose versions may compute different states, or empty.")

    def classes_without_source() -> tuple[str, ...]:
        """Return the names of the class and of its bases whose changes the release's id would not show."""

    def use_label(label: str) -> None:
        """Receive ``release_label``, which is a part of the release's id."""

    def measure() -> tuple[int, int]:
        """Return the number of pending timers, and the approximate size of the state in bytes. It must be quick."""

    def snapshot_progress() -> str:
        """Return how far the work has come that precedes the chunks of a snapshot; empty if none is under way.

        The text is the rest of a sentence about the node, and changes as long as that work advances.
        """

    def explain(one: bytes, other: bytes) -> str:
        """Name the parts of the state in which two digests differ; an empty string if that is not known."""

    def count_unindexed() -> int:
        """Return the number of items that ``restore`` has left to be indexed. Until that is 0, lookups are slow."""

    def build_indexes() -> None:
        """Index a few of these items. It is not called while the Deferred of ``apply`` is pending."""

    def draft() -> IDraft:
        """Return a draft of the applied state. It is not affected when the changes that it has produced are applied."""

    def release(cluster_id: bytes) -> ReleaseStatus:
        """Return how the code of this member relates to the applied state. It must be quick."""

    def can_migrate_beside(version: str) -> bool:
        """Return whether a member with another version of the toolkit could apply the pending migrations."""

    def verdicts() -> Verdicts:
        """Return those in the applied state. It must be quick."""

    def judge(verdicts: Verdicts) -> bytes:
        """Return the changes that replace :meth:`verdicts`."""

    def note_failure(error: BaseException) -> None:
        """Receive the exception of a method that has run at this member, while its release leads."""

    def was_accepted(method: str, call: bytes | str, is_query: bool) -> bool:
        """Return whether the former release would have accepted a call that the leading one cannot decode.

        :param call: in CBOR; or as text in JSON, whose route does not say whether it is a query.
        """

    def next_due(context: ApplyContext) -> int | None:
        """Return the cluster time in ms at which a draft of the applied state has a stored call that is due, or None.

        If only tasks wait, that is a time that is never reached.

        :param context: has the present time of both clocks.
        """

    def waits_for_cluster_time() -> bool:
        """Return whether a timer or a task would be late if cluster time were lost in an election."""

    def failing_calls() -> list[tuple[str, str, int, str]]:
        """Return the stored calls that have failed: timer, schedule or task; their method; how many; the last error."""

    def last_runs() -> list[tuple[str, int]]:
        """Return the methods that have a schedule, each with the time of its last run in ms since 1970."""

    def has_tasks() -> bool:
        """Return whether the applied state has any task. It must be quick."""

    def due_tasks(elapsed_ms: int, running: Mapping[str, str], with_suspected: bool) -> list[ITask]:
        """Return the tasks to start, within the limit of each method. The cost does not grow with their backlog.

        :param running: the method of each task that is running, by its id.
        :param with_suspected: whether one suspected task may be among them. The others take no slot.
        """

    def count_tasks(elapsed_ms: int) -> dict[str, TaskStatus]:
        """Return the tasks by method. All count as waiting."""

    def answer(query: Any, reads: ReadSet | None = None) -> ThreadedQuery | PausingQuery:
        """Return what answers a query.

        :param reads: gets the parts of the state that it reads, and its time.
        """

    def report_writes(written: set[int] | None) -> None:
        """Add the parts that changes and restores write to a set, as soon as they are visible. None ends that."""

    def read(function: Callable[[Any], Any]) -> Any:
        """Call a function with the applied state as a query sees it; return a copy of its result."""

    def decode_logged(call: bytes, result: bytes) -> tuple[Any, Any]:
        """Return a call and its result for subscribers, as plain values if this release does not know them.

        :param result: empty if there is none.
        """
