"""Saves a node's backups in a directory, on a schedule."""

from __future__ import annotations

import errno
import os
import re
from collections.abc import Awaitable, Callable, Iterator
from contextlib import closing, suppress
from datetime import UTC, datetime
from typing import Any, Final, TypeVar

from twisted.internet.defer import CancelledError, Deferred, succeed
from twisted.internet.defer import TimeoutError as TimedOut
from twisted.internet.task import LoopingCall
from twisted.logger import Logger, LogLevel

from .._config.tables import BackupConfig
from .._util.sync import sync_file
from ..errors import ConsensusError, ExitCode
from ..node import ConsensusNode, DetectedProblem, ProblemKind
from ..status import BackupStatus, Status
from ..storage import BackupDamage, BackupFile, IExecutor, RealFileSystem

_T = TypeVar("_T")
_CHECK_SECONDS: Final = 10.0
"""How often a node checks whether a backup is due, and the initial delay before a retry."""
_MAX_SKIPPED: Final = 63
"""Maximum number of checks to skip after a failure. Each attempt costs a snapshot and writes a whole backup, so the
delay doubles with each failure."""
_STALL_SECONDS: Final = 300.0
"""Seconds after which an unfinished step is reported. It is not cancelled: a blocked thread cannot be interrupted."""
_STOP_SECONDS: Final = 5.0
"""How long a stopping node waits for an unresponsive directory, such as one on a file server."""
_STAGGER_SECONDS: Final = 30.0
"""The delay between the members' backups. If they share a directory, later members find the backup already there."""
_TIME: Final = "%Y%m%dT%H%M%SZ"
BACKUP_FAILED: Final = ProblemKind(
    "backup_failed",
    ExitCode.HARMLESS,
    LogLevel.error,
    "",
    "correct this; the node tries again by itself",
    ended="has a current backup again",
)

_log = Logger("zlayer_consensus.daemon")


class ScheduledBackups:
    """Takes the backups that are due, and deletes old ones once there is a new good one.

    A backup that was missed, because the node was down or not ready, is taken as soon as possible.

    :param data_dir: the node's data directory. A backup on the same disk must leave enough space for it.
    :param executor: runs everything that touches the directory, which may be on a slow network.
    :param clock: an ``IReactorTime``.
    :param wall_clock: returns seconds since 1970.
    """

    def __init__(
        self,
        config: BackupConfig,
        data_dir: str,
        node: ConsensusNode,
        executor: IExecutor,
        clock: Any,
        wall_clock: Callable[[], float],
    ) -> None:
        self._config = config
        self._data_dir = data_dir
        self._node = node
        self._executor = executor
        self._clock = clock
        self._wall_clock = wall_clock
        self._checks = LoopingCall(self._start_check)
        self._checks.clock = clock
        self._ended: Deferred[Any] = succeed(None)
        """Fires after :meth:`stop`, when no work is in progress any more."""
        self._taking: Deferred[None] = succeed(None)
        self._due = 0
        """The time for which a backup was due at the last check, in seconds since 1970."""
        self._due_since = 0.0
        self._skip = 0
        """The number of checks still to skip."""
        self._next_skip = 0
        """The number of checks to skip after the next failure."""
        self.last: BackupStatus | None = None
        self.problem = ""
        """Why the last attempt failed, or why the current one is stalled; otherwise empty."""
        self.interval_seconds = 60 * config.every_minutes

    def start(self) -> None:
        """Start checking periodically whether a backup is due."""
        self._node.serving.add_check(self._problems)
        self._ended = self._checks.start(_CHECK_SECONDS)

    def _problems(self, _status: Status) -> Iterator[DetectedProblem]:
        if self.problem:
            yield DetectedProblem(BACKUP_FAILED, f"has no new backup in {self._config.directory}: {self.problem}")

    async def stop(self) -> None:
        """Stop. A backup in progress leaves no file behind, unless its directory is unresponsive."""
        with suppress(TimedOut):
            await Deferred.fromCoroutine(self._end()).addTimeout(_STOP_SECONDS, self._clock)

    async def _end(self) -> None:
        if self._checks.running:
            self._checks.stop()
            self._taking.cancel()
            await self._ended
        await self._executor.stop()

    def _start_check(self) -> Deferred[None]:
        self._taking = Deferred.fromCoroutine(self._check())
        return self._taking

    async def _check(self) -> None:
        try:
            await self._take_if_due()
        except CancelledError:
            pass
        except (ConsensusError, OSError, BackupDamage) as error:
            if isinstance(error, OSError) and error.errno == errno.EROFS:
                self._failed(f"{error}; under systemd, add it to the unit's ReadWritePaths")
            else:
                self._failed(str(error))
        except Exception as error:
            _log.failure("A backup failed")
            self._failed(f"{type(error).__name__}: {error}")

    def _failed(self, problem: str) -> None:
        self.problem = problem

    async def _step(self, what: str, waiting: Awaitable[_T], progress: Callable[[], str] = str) -> _T:
        """Wait for one step of a backup, and report it as a problem if it takes very long.

        :param progress: returns a text that changes while the step advances. A step that advances is not reported.
        """
        seen = progress()

        def check() -> None:
            nonlocal seen
            before = seen
            seen = progress()
            if seen == before:
                self._failed(f"the backup has waited for {what} for more than {_STALL_SECONDS:.0f} s")

        checks = LoopingCall(check)
        checks.clock = self._clock
        _ = checks.start(_STALL_SECONDS, now=False)
        try:
            return await waiting
        finally:
            checks.stop()

    async def _run(self, call: Callable[..., _T], *args: object) -> _T:
        """Run a call that touches the directory."""
        result: _T = await self._step("its directory", self._executor.run(call, *args))
        return result

    async def _take_if_due(self) -> None:
        metrics = self._node.metrics()
        period = self.interval_seconds
        if not metrics.ready:
            return

        time = int(self._wall_clock())
        due = time // period * period
        if self.last is not None and due <= self.last.time_ms // 1000 <= time:
            return

        cluster = metrics.cluster_id[:8]
        latest = _name(cluster, time)
        self.last = await self._run(self._newest, latest)
        if self.last is not None and self.last.time_ms >= 1000 * due:
            self.problem = ""
            return

        now = self._clock.seconds()
        if due != self._due:
            self._due = due
            self._due_since = now

        position = [each.node_id for each in metrics.members].index(metrics.node_id)
        delay = position * min(_STAGGER_SECONDS, period / 10)
        if self._skip:
            self._skip -= 1
            return
        if now - self._due_since < delay:
            return

        # Back off in advance, in case this attempt fails.
        self._skip = self._next_skip
        self._next_skip = min(2 * self._next_skip + 1, _MAX_SKIPPED)

        await self._take(_name(cluster, due), f".{metrics.name}.tmp")
        await self._run(self._delete_old, latest)
        self.last = await self._run(self._newest, latest)

        self.problem = ""
        self._skip = 0
        self._next_skip = 0

    async def _take(self, name: str, suffix: str) -> None:
        """Take a backup.

        :param suffix: the suffix of the file name until the backup is complete. It is unique to this member.
        """
        path = os.path.join(self._config.directory, name)
        serving = self._node.serving
        backup = await self._step("a snapshot", serving.open_backup(), lambda: serving.snapshot_progress)
        with closing(backup):
            await self._run(self._make_room, suffix, backup.size, self._node.metrics().needed_bytes)
            file = await self._run(_NewFile, path, path + suffix)
            try:
                while data := await self._step("the disk with the snapshot", Deferred.fromCoroutine(backup.read())):
                    await self._run(file.write, data)
                size = await self._run(file.publish)
            finally:
                await self._run(file.close)
        _log.info("{path} is a new backup of {size:,} bytes", path=path, size=size)

    # These methods block, and run on the executor, so they must not call the node.

    def _backups(self, latest: str) -> list[str]:
        """Return the names of this cluster's backups, oldest first.

        :param latest: the name that a backup taken now would have. Backups dated later sort first, because they were
            taken earlier, with a wrong clock.
        """
        cluster, _, _ = latest.partition("-")
        pattern = re.compile(re.escape(cluster) + r"-[0-9]{8}T[0-9]{6}Z\.backup")
        if not os.path.isdir(self._config.directory):
            os.mkdir(self._config.directory, mode=0o700)  # not its parents: a volume may be missing there
        names = [name for name in os.listdir(self._config.directory) if pattern.fullmatch(name)]
        return sorted(names, key=lambda name: (name <= latest, name))

    def _newest(self, latest: str) -> BackupStatus | None:
        names = self._backups(latest)
        if not names or names[-1] > latest:
            return None
        time = datetime.strptime(names[-1].split("-")[1], f"{_TIME}.backup").replace(tzinfo=UTC)
        return BackupStatus(names[-1], int(time.timestamp()) * 1000)

    def _make_room(self, suffix: str, size: int, node_needs: int) -> None:
        """Delete what a killed process of this node has left, and refuse a backup that would fill the node's disk.

        :raises OSError: if it would.
        """
        directory = self._config.directory
        for name in os.listdir(directory):
            if name.endswith(f".backup{suffix}"):
                os.remove(os.path.join(directory, name))
        if os.stat(directory).st_dev != os.stat(self._data_dir).st_dev:
            return
        # Twice as much as the node needs, because its log grows meanwhile.
        needed = size + 2 * node_needs
        free = RealFileSystem().free(directory)
        if free < needed:
            raise OSError(
                f"a backup of {size} bytes would fill the disk of the data directory: {free} bytes are free, and "
                f"{needed} are needed. Use another disk, or keep fewer backups"
            )

    def _delete_old(self, latest: str) -> None:
        for name in self._backups(latest)[: -self._config.keep]:
            os.remove(os.path.join(self._config.directory, name))


def _name(cluster: str, time: int) -> str:
    return f"{cluster}-{datetime.fromtimestamp(time, UTC):{_TIME}}.backup"


class _NewFile:
    """A backup that is being written. All methods block.

    :param path: its final name, which it gets once it is complete, verified and durable.
    :param temporary: its name until then. It must not exist.
    """

    def __init__(self, path: str, temporary: str) -> None:
        self._path = path
        self._temporary = temporary
        # Only its owner can read it, since it holds the cluster's data.
        flags = os.O_RDWR | os.O_CREAT | os.O_EXCL
        self._file = os.fdopen(os.open(temporary, flags, 0o600), "w+b")

    def write(self, data: bytes) -> None:
        """Append some bytes."""
        self._file.write(data)

    def publish(self) -> int:
        """Give the backup its name, and return its size.

        :raises BackupDamage: if the disk does not have what was written.
        """
        self._file.flush()
        sync_file(self._file.fileno())
        self._file.seek(0)
        backup = BackupFile(self._file)
        backup.verify()
        os.rename(self._temporary, self._path)
        RealFileSystem().sync_dir(os.path.dirname(self._path))
        return int(backup.size)

    def close(self) -> None:
        """Close the file, and remove it if it was not published."""
        self._file.close()
        with suppress(FileNotFoundError):
            os.remove(self._temporary)
