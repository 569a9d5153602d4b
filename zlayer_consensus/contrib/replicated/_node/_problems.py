"""The problems that only a class can have, and the error of a call whose method hangs."""

from __future__ import annotations

from typing import Final

from twisted.logger import LogLevel

from ....errors import ExitCode
from ....node import ProblemKind

TIMERS_FAIL: Final = ProblemKind(
    "timers_fail",
    ExitCode.HARMLESS,
    LogLevel.warn,
    "They change nothing, and are tried again, after ten minutes at most.",
    "fix the application; the leader's log has the traceback",
    ended="no longer has timers of {subject} that fail",
)
SCHEDULE_FAILS: Final = ProblemKind(
    "schedule_fails",
    ExitCode.HARMLESS,
    LogLevel.warn,
    "The run changes nothing, and is tried again until the next one is due.",
    "fix the application; the leader's log has the traceback",
    ended="no longer has a run of {subject} that fails",
)
SCHEDULE_AHEAD: Final = ProblemKind(
    "schedule_ahead",
    ExitCode.APPLICATION_FAILED,
    LogLevel.error,
    "It does not run again before that time.",
    "correct the clocks of the members, and then reset the schedule with zconsensus replicated timers",
)
TASKS_FAIL: Final = ProblemKind(
    "tasks_fail",
    ExitCode.HARMLESS,
    LogLevel.warn,
    "They are tried again within ten minutes; after InvalidTaskResult, only by zconsensus replicated timers --run.",
    "repair what they call, or fix the application; the leader's log has the traceback",
    ended="no longer has tasks of {subject} that fail",
)
TASK_HANGS: Final = ProblemKind(
    "task_hangs",
    ExitCode.HARMLESS,
    LogLevel.warn,
    "Each keeps one of the slots of its method.",
    "give what it waits for a timeout; to run it again, restart this node",
    ended="no longer has tasks of {subject} that hang",
)
TASKS_LATE: Final = ProblemKind(
    "tasks_late",
    ExitCode.HARMLESS,
    LogLevel.warn,
    "A task runs only when the log has recorded its start.",
    "find out why commands are slow or refused; look at the other problems first",
    ended="no longer has tasks of {subject} that are late",
)
UNFIT: Final = ProblemKind(
    "unfit",
    ExitCode.APPLICATION_FAILED,
    LogLevel.error,
    "It still votes and stores entries, but is not ready.",
    "restart it with a corrected release, or with the former one",
    ended="runs methods again",
)
RELEASE_FAILED: Final = ProblemKind(
    "release_failed",
    ExitCode.APPLICATION_FAILED,
    LogLevel.error,
    "It leads only if no other release can.",
    "restart it with a corrected release or with the former one; to accept this one, restart it with probation = 0",
    ended="no longer has a release that has failed",
)
GO_FORWARD: Final = (
    "go forward: deploy a corrected release that keeps the migrations {names}, or accept this one with probation = 0; "
    "the former release may be unable to use the migrated data"
)
"""The remedy for ``release_failed`` after a non-additive migration."""
FIELDS_UNUSABLE: Final = ProblemKind(
    "fields_unusable",
    ExitCode.APPLICATION_FAILED,
    LogLevel.error,
    "A migration that it lacks has changed the data, so every call that needs them fails.",
    "deploy a release that has all migrations that have run; one that has failed needs a correction, or probation = 0",
)
MIGRATION_AWAITED: Final = ProblemKind(
    "migration_awaited",
    ExitCode.APPLICATION_FAILED,
    LogLevel.error,
    "Commands wait, because a migration that is not additive cannot be undone.",
    "wait until that member is back; or go on with the rollout or the rollback; or: zconsensus member remove",
    ended="no longer waits for another member",
)
METHODS_UNKNOWN: Final = ProblemKind(
    "methods_unknown",
    ExitCode.HARMLESS,
    LogLevel.warn,
    "Commands of these methods fail with UnknownCall.",
    "go on with the rollout or the rollback; a release that has led before takes over only with the last voter",
    delay=60.0,
    ended="no longer has methods that the leading release lacks",
)
SLOW_MIGRATION: Final = ProblemKind(
    "slow_migration",
    ExitCode.HARMLESS,
    LogLevel.warn,
    "Commands wait meanwhile.",
    "wait; or stop this member, which undoes the unfinished migrations, and start it with the former release",
    ended="is no longer running migrations",
)
DATABASE_DAMAGED: Final = ProblemKind(
    "database_damaged",
    ExitCode.DATA_DAMAGED,
    LogLevel.critical,
    "It saves no snapshot, leads only if no sound voter can, and its results may be wrong.",
    "restart it, which rebuilds the database; if the damage comes back, or all members have it: "
    "zconsensus replicated sql --write REINDEX, and then zconsensus snapshot",
    ended="has a sound database again",
)
VOID_ENTRY: Final = ProblemKind(
    "void_entry",
    ExitCode.BROKEN_INVARIANT,
    LogLevel.critical,
    "All members skip it, so its command has done nothing.",
    "this is a defect of zlayer-consensus: keep the logs, and report it",
)


def still_running_error() -> TimeoutError:
    """Return the exception of a call that does not start, because its method hangs."""
    return TimeoutError("an earlier call of this method has exceeded method_timeout, and is still running")
