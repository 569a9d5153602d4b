"""The exit codes of the node and of the commands."""

from __future__ import annotations

from enum import IntEnum


class ExitCode(IntEnum):
    """The exit codes of the node and of all commands. A node that is stopped by a signal exits with that signal."""

    meaning: str

    def __new__(cls, value: int, meaning: str) -> ExitCode:
        """Create a member from a number and its meaning."""
        code = int.__new__(cls, value)
        code._value_ = value
        code.meaning = meaning
        return code

    OK = 0, "done, and nothing is wrong; the node stopped in order"
    HARMLESS = 1, "nothing was found, a condition does not hold, a log has a torn tail, or there are only warnings"
    CONFIGURATION = 2, "the command line, the configuration, or a file that they name is wrong"
    ADDRESS_IN_USE = 3, "an address to listen on is in use, or is not this machine's"
    DATA_DIRECTORY = 4, "the data directory is missing or in use, or belongs to another node or cluster"
    DATA_DAMAGED = 5, "durable data is damaged"
    DISK_FAILED = 6, "the disk failed, is full, or refuses access"
    BROKEN_INVARIANT = 7, "a defect, or data that contradicts other members"
    REMOVED = 8, "the node was removed from the cluster"
    APPLICATION_FAILED = (9, "the application failed on a command or in its main, or cannot read its saved state")
    UNSAFE = 10, "a simulated cluster violates a guarantee"
    STUCK = 11, "a simulated cluster did not recover after its faults had ended"
    CRASHED = 12, "a simulated node raised an unexpected exception"
    INCONCLUSIVE = 13, "a simulation ended without a verdict"
    UNAVAILABLE = 14, "a running node does not respond, or refuses the request"
    OUTDATED = 15, "this version does not fit the cluster"
    LOST = 16, "a lock or a lease was lost"
    LOCKED = 17, "a lock was not acquired in time"
    COMPACTED = 18, "the history no longer has the changes that a watch needs"
    REFUSED = 19, "the application refused the command"
    CANCELLED = 130, "interrupted, or the answer to a question was no"
    BROKEN_PIPE = 141, "the reader of the output stopped reading, as with | head"
