"""Read-only access to a data directory, whose node may be running. Nothing is written."""

from __future__ import annotations

import glob
import os
import pwd
import shlex
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import TypeVar

from ...errors import NoLog, StorageCorrupt, StorageError, StorageFailed
from ...storage import (
    Findings,
    Identity,
    IFileSystem,
    Layout,
    ReadOnlyFileSystem,
    RealFileSystem,
    examine_log,
    own_stores,
)

_T = TypeVar("_T")
_PAUSE = 0.05
_REREADS = 20
"""How many times data with a wrong checksum is reread while the node is running: for a second in total."""


def lock_holder(path: str, locks: str = "/proc/locks") -> int | None:
    """Return the id of the process that holds the lock of a file, without trying to take it; 0 if nobody does.

    Locks of processes in other containers are not visible.

    :param locks: the file in which Linux lists the locks.
    :return: None if it cannot be known.
    """
    try:
        found = os.stat(path)
    except (FileNotFoundError, NotADirectoryError):
        return 0
    except OSError:
        return None
    try:
        with open(locks, encoding="ascii") as listing:
            lines = listing.readlines()
    except OSError:
        return None
    device = f"{os.major(found.st_dev):02x}:{os.minor(found.st_dev):02x}"
    for line in lines:
        fields = line.split()
        if len(fields) < 6 or fields[1:4:2] != ["FLOCK", "WRITE"]:
            continue
        where, _, inode = fields[5].rpartition(":")
        # On some file systems the device differs from that of stat; then compare the process id in the lock file.
        if inode == str(found.st_ino) and (where == device or fields[4] == _holder(path)):
            return int(fields[4])
    return 0


def _holder(path: str) -> str:
    try:
        with open(path, "rb") as file:
            return file.read(32).decode("ascii", "replace").strip()
    except OSError:
        return ""


@contextmanager
def as_owner(path: str) -> Iterator[None]:
    """When running as root, switch to the user who owns a directory, if the directory exists.

    Otherwise, new files would belong to root, and the node could not use them.
    """
    try:
        owner = pwd.getpwuid(os.stat(path).st_uid)
    except (OSError, KeyError):
        owner = None
    if owner is None or owner.pw_uid == 0 or os.geteuid() != 0:
        yield
        return
    groups = os.getgroups()
    group = os.getegid()
    os.setgroups(os.getgrouplist(owner.pw_name, owner.pw_gid))
    os.setegid(owner.pw_gid)
    os.seteuid(owner.pw_uid)
    try:
        yield
    finally:
        os.seteuid(0)
        os.setegid(group)
        os.setgroups(groups)


class DataDirectory:
    """The directory with a node's log and snapshots.

    :param path: its path.
    :param snapshots: the directory that was given to the snapshot store, if that is another one.
    :param sleep: blocks for a number of seconds.
    """

    def __init__(
        self,
        path: str,
        snapshots: str | None = None,
        *,
        files: IFileSystem | None = None,
        sleep: Callable[[float], None] = time.sleep,
    ) -> None:
        self.path = path.rstrip("/") or "/"
        self.files: IFileSystem = ReadOnlyFileSystem(RealFileSystem() if files is None else files)
        self.snapshots = self.path if snapshots is None else snapshots.rstrip("/") or "/"
        self.own_stores = own_stores(self.path)
        """The names of the stores that keep the node's data outside our files, by ``log`` and ``snapshot``."""
        if snapshots is not None:
            self.own_stores.pop("snapshot", None)
            if not self.files.exists(f"{self.snapshots}/snap"):
                raise NoLog(f"{self.snapshots} holds no snapshots: it has no directory snap")
        self.layout = Layout(self.path)
        self.process = lock_holder(self.layout.lock)
        self.running = None if self.process is None else self.process != 0
        self._sleep = sleep
        self._spot = (-1, 0)

    @property
    def verify_command(self) -> str:
        """The command line that verifies this directory, for messages."""
        other = [] if self.snapshots == self.path else ["--snapshots", self.snapshots]
        return shlex.join(["zconsensus", "log", "verify", self.path, *other])

    @property
    def unseen_snapshots(self) -> str:
        """Why the node's snapshots cannot be read, as a clause; empty if they can."""
        if name := self.own_stores.get("snapshot"):
            return f"the node keeps its snapshots in {name}, which this tool cannot read"
        if self.files.exists(f"{self.snapshots}/snap"):  # our store makes it when it is opened
            return ""
        return (
            f"{self.path} has no directory snap; if the node keeps its snapshots in another directory, name that with "
            "--snapshots"
        )

    def name(self, path: str) -> str:
        """Return a path relative to the directory, for messages."""
        prefix = f"{self.path}/"
        return path[len(prefix) :] if path.startswith(prefix) else path

    @property
    def has_log(self) -> bool:
        """Whether the directory has any file of a log."""
        return self.files.exists(f"{self.path}/identity") or self.files.exists(self.layout.wal)

    @property
    def ask_for_log(self) -> str:
        """What to do about a directory that has only snapshots, as a clause."""
        return f"if the log is in another directory, name that one, and add --snapshots {shlex.quote(self.path)}"

    def require(self) -> None:
        """Check that the directory has a log.

        :raises NoLog: if there are no files of a log.
        """
        files = self.files
        if not files.exists(self.path):
            raise NoLog(f"{self.path} does not exist")
        if not os.path.isdir(self.path):
            raise NoLog(f"{self.path} is not a directory")
        if name := self.own_stores.get("log"):
            raise NoLog(
                f"{self.path} holds no log that this tool can read: the node keeps it in {name}. For a backup, start "
                "the node, and use zconsensus backup, with --stale if there is no leader"
            )
        if not self.has_log:
            if files.exists(f"{self.path}/snap"):
                raise NoLog(f"{self.path} holds snapshots, but no log; {self.ask_for_log}")
            found = sorted(map(os.path.dirname, glob.glob(f"{glob.escape(self.path)}/*/identity")))
            below = f"; did you mean {' or '.join(found)}?" if found else ""
            raise NoLog(f"{self.path} holds no log: it has neither identity nor wal{below}")

    def examine(self) -> tuple[Identity, Findings]:
        """Return what the log store would find when opening this directory.

        A running node may write while this reads. So after an error the log is read again, for up to a second.

        :raises NoLog: if the log store would create a new log.
        :raises StorageError: if the log store would refuse to open.
        """
        self.require()
        problems: list[str] = []
        while True:
            try:
                identity, found = examine_log(self.files, self.path)
            except StorageError as error:
                if not self._should_retry(problems, str(error)):
                    raise
            else:
                active = found.index.active
                if not found.tail.torn_end or not self._should_retry(problems, f"{active.path} ends at {active.end}"):
                    return identity, found

    def _should_retry(self, problems: list[str], problem: str) -> bool:
        """Record the problem that an attempt has found. Return whether to try again, after waiting a moment.

        The lock of a node in another container is invisible. So even without a lock, a problem counts only if the next
        attempt finds it, too.

        :param problems: those of the earlier attempts.
        """
        if len(problems) >= _REREADS or (not self.running and problems[-1:] == [problem]):
            return False
        problems.append(problem)
        self._sleep(_PAUSE)
        return True

    def should_reread(self, offset: int) -> bool:
        """Return whether to read bytes with a wrong checksum again, after waiting a moment for a write to finish."""
        spot, count = self._spot
        count = count + 1 if spot == offset else 1
        self._spot = offset, count
        if count > (_REREADS if self.running else 1):
            return False
        self._sleep(_PAUSE)
        return True

    def is_gone(self, path: str) -> bool:
        """Return whether a file has disappeared, because a running node has purged it."""
        return not self.files.exists(path)

    @contextmanager
    def purging(self, note: Callable[[str], None]) -> Iterator[None]:
        """Exit the block with a note, instead of an error, if a running node purges a file before it is read."""
        try:
            yield
        except StorageFailed as error:
            if not self.is_gone(error.path):
                raise
            note(f"{self.name(error.path)} was purged meanwhile")

    def again(self, attempt: Callable[[], _T], *, contradicts: bool = False) -> _T:
        """Call a function and return its result. Retry if a running node purges a file before it is read.

        :param contradicts: whether to also retry if it finds damage. Use this for functions that compare files which a
            running node changes one after the other.
        :raises StorageError: if it fails each time.
        """
        problems: list[str] = []
        while True:
            try:
                return attempt()
            except StorageError as error:
                gone = isinstance(error, StorageFailed) and self.is_gone(error.path)
                may_pass = gone or (contradicts and isinstance(error, StorageCorrupt))
                if not (may_pass and self._should_retry(problems, str(error))):
                    raise
