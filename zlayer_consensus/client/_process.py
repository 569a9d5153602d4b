"""``run_process``: runs a program under a lease. This is the holder's side; ``_process_watchdog`` is the other."""

from __future__ import annotations

import errno
import io
import marshal
import math
import os
import signal
import socket
import subprocess
import sys
import threading
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import IO, Any, Final

from twisted.internet.defer import CancelledError, Deferred
from twisted.internet.interfaces import IReactorFromThreads
from twisted.logger import Logger

from .._util.deferreds import for_caller
from ..errors import OutcomeUnknown, TemporaryError
from . import _process_watchdog
from ._while_leased import Lease

_log = Logger()

_LAUNCH: Final = "import sys; sys.path.append(sys.argv[1]); import _process_watchdog; _process_watchdog.main()"
"""Unlike the path of a script, this also works in a zip file."""
_SHORTAGES: Final = (errno.EAGAIN, errno.ENOMEM, errno.EMFILE, errno.ENFILE)
"""If a program cannot be started for one of these reasons, that is not its fault."""


@for_caller
def run_process(
    lease: Lease,
    args: Sequence[str | os.PathLike[str]],
    *,
    cwd: str | os.PathLike[str] | None = None,
    env: Mapping[str, str] | None = None,
    stdout: IO[Any] | int | None = None,
    stderr: IO[Any] | int | None = None,
    grace: float = 0,
) -> Deferred[int]:
    """Run a program whose processes cannot outlive a lease; fires with its exit code.

    No process of the job runs after the lease can have run out, even if this process is killed or paused, or gets
    SIGTERM together with all its descendants. All of them have ended before the Deferred fires, also after a
    cancellation. A *watchdog*, which is a small process for each job, ensures this. The lease's ``overrun`` puts the
    deadline off. The promise does not cover these:

    - Work that another service does for the job, such as a container of ``docker run``, or a command behind ``ssh``.
    - A process of another user, as after ``sudo``. This function waits for it.
    - A job whose watchdog is paused. So after ``docker pause`` has ended, a job goes on for a moment.
    - A process that has left the job's process group, if the watchdog gets SIGKILL, or if the system is not Linux.

    **The exit code** is that of the job's first process. When that process has exited, the others get five seconds to
    end, whatever ``grace`` is; daemons are not waited for. The watchdog then stops what is left, which logs a warning,
    and does not change the exit code. So a script has to ``wait``, also for a slow filter in bash's ``>(...)``.
    ``setsid PROGRAM`` as the first process makes a daemon, and exits with 0 at once; write ``setsid --wait PROGRAM``.

    If another program ends the job with a signal, the job has finished. The exit code is then the negative number of
    the signal, and the other processes are stopped at once. A job that the watchdog has stopped has no exit code, even
    if it handles SIGTERM and exits with 0: the Deferred fails with ``CancelledError`` or ``OutcomeUnknown``.

    The job has the user of this process. It has no input and no terminal, and inherits no open file but its outputs.

    :param lease: the lease that :func:`while_leased` has given to the work.
    :param args: the program and its arguments. No shell reads them.
    :param cwd: the job's working directory; by default, that of this process.
    :param env: all variables of the job's environment; by default, those of this process, with any token in them.
    :param stdout: an open file, a descriptor or ``subprocess.DEVNULL``; by default, the output of this process.
    :param stderr: the same, or ``subprocess.STDOUT``.
    :param grace: the seconds between SIGTERM and SIGKILL. With 0, there is no SIGTERM. A job that is cancelled gets all
        of them, as long as this process lives and keeps the lease. Any other stop takes at most a third of the lease's
        ``ttl``, and if renewals fail, it begins that long before the lease is lost.
    :raises OSError: if the program cannot be started, as ``subprocess`` raises it.
    :raises OutcomeUnknown: if the job was stopped without a cancellation, whatever its exit code was. The lease is
        then lost, so its other jobs are stopped, and the work starts again even if it catches the error.
    :raises TemporaryError: if no watchdog can start, as when a deploy has removed this Python, or if the system is
        short of tasks, memory or descriptors. The lease is then lost, too.
    :raises DomainError: ``lease_ended``, for each further job after one of these two errors has lost the lease.
    :raises ValueError: if an argument has a NUL, or a name in ``env`` is empty or has ``=``.
    :raises RuntimeError: outside the reactor's thread, or in a frozen executable. Also under the clock of a test;
        ``while_leased`` then ends with this error, even if the work catches it.
    """
    if not isinstance(lease, Lease):
        raise TypeError(f"this run_process needs the Lease of Twisted's while_leased, not {lease!r}")
    if not grace >= 0:
        raise ValueError(f"grace must be a number of seconds from 0 on, not {grace!r}")
    outputs = _descriptor("stdout", stdout), _descriptor("stderr", stderr)
    request = _request(args, cwd, env, min(grace, lease.ttl / 3))

    reactor = lease.reactor_for_job()
    if not lease.is_in_own_thread():
        raise RuntimeError("call run_process in the thread of the reactor; with asyncio, use aio.run_process")
    if getattr(sys, "frozen", False):
        raise RuntimeError("run_process needs a Python interpreter, but sys.executable is this program")
    if (refusal := lease.refuse_job()) is not None:
        return refusal

    job = _Job(lease, reactor, os.fspath(args[0]), None if cwd is None else os.fspath(cwd), grace)
    try:
        job.start(request, *outputs)
    except (OSError, RuntimeError) as error:  # the latter, if there is no room for a thread
        if isinstance(error, OSError) and error.errno == errno.EBADF:  # of stdout or stderr
            raise
        # Without the loss, this worker would fail one job after the other.
        raise lease.give_up(TemporaryError(f"the watchdog for {args[0]} cannot start: {error}")) from error
    return job


def _descriptor(name: str, output: IO[Any] | int | None) -> int | None:
    """Return an output as ``subprocess`` takes it."""
    if output == subprocess.PIPE:
        raise ValueError("nothing would read a pipe; give run_process an open file")
    if output is None or isinstance(output, int):
        return output
    try:
        return output.fileno()
    except (AttributeError, io.UnsupportedOperation):
        raise TypeError(f"{name} must be an open file that has a descriptor, not {output!r}") from None


def _request(
    args: Sequence[str | os.PathLike[str]],
    cwd: str | os.PathLike[str] | None,
    env: Mapping[str, str] | None,
    grace: float,
) -> bytes:
    """Return the job as the watchdog reads it. So its environment neither affects the watchdog, nor shows in ``ps``."""

    def encode(text: str | os.PathLike[str]) -> bytes:
        data = os.fsencode(text)
        if b"\0" in data:
            raise ValueError("the arguments, cwd and env of a process cannot contain NUL")
        return data

    if isinstance(args, str | bytes) or not isinstance(args, Sequence):
        raise TypeError('args is a list, such as ["ls", "-l"]; for a line of the shell, it is ["/bin/sh", "-c", line]')
    if not args:
        raise ValueError("args must begin with the program")
    if any(not name or "=" in name for name in env or ()):
        raise ValueError("the name of a variable in env cannot be empty, or contain =")

    directory = None if cwd is None else encode(cwd)
    variables = None if env is None else {encode(name): encode(value) for name, value in env.items()}
    return marshal.dumps(([encode(each) for each in args], directory, variables, float(grace)))


class _Job(Deferred[int]):
    """Fires when the watchdog has exited, and not earlier if it is cancelled."""

    def __init__(self, lease: Lease, reactor: IReactorFromThreads, program: str, cwd: str | None, grace: float) -> None:
        super().__init__()
        self._lease = lease
        self._reactor = reactor
        self._program = program
        self._cwd = cwd
        self._grace = grace
        self._is_cancelled = False
        self._kill_at = math.inf
        """When the grace of a cancellation ends, by the watchdog's clock."""

    def start(self, request: bytes, stdout: int | None, stderr: int | None) -> None:
        """Start the watchdog, and a thread that waits for it. ``spawnProcess`` would need the main thread's SIGCHLD."""
        command = [sys.executable, "-S", "-P", "-c", _LAUNCH, os.path.dirname(_process_watchdog.__file__)]
        self._channel, theirs = socket.socketpair()
        try:
            with theirs:
                for end in (self._channel, theirs):
                    end.setblocking(True)  # in spite of socket.setdefaulttimeout
                watchdog = subprocess.Popen(
                    command, stdin=theirs.fileno(), stdout=stdout, stderr=stderr, start_new_session=True
                )
            try:
                threading.Thread(target=self._wait, args=[watchdog], name="zconsensus-job", daemon=True).start()
            except RuntimeError:
                watchdog.kill()  # it has no job yet
                watchdog.wait()
                raise
        except BaseException:
            self._channel.close()  # a watchdog then exits without a job
            raise

        # Together, because the watchdog starts no job without a deadline. Only a huge request has to wait for it.
        with suppress(OSError):
            self._channel.sendall(request + self._deadline())
        self._leave_lease = self._lease.add_job(renewed=self._send_deadline, ended=self._stop)

    def cancel(self) -> None:
        """Stop the job. The channel stays open, so that renewals can make room for the whole grace."""
        if self.called:
            super().cancel()
        elif not self._is_cancelled:
            self._is_cancelled = True
            self._kill_at = _process_watchdog.now() + self._grace
            self._send_deadline()

    def _deadline(self) -> bytes:
        now = _process_watchdog.now()  # first, so that a pause of this process cannot make the deadline later
        deadline = min(now + self._lease.seconds_until_loss(), self._kill_at)
        return b"%f\n" % (-deadline if self._is_cancelled else deadline)

    def _send_deadline(self) -> None:
        if self._lease.has_ended_with_grace():
            return
        with suppress(OSError):  # the watchdog has exited, or is to stop by the deadline that it has
            self._channel.send(self._deadline(), socket.MSG_DONTWAIT)

    def _stop(self) -> None:
        self._send_deadline()  # if the lease is lost, there is no time for a grace
        with suppress(OSError):
            self._channel.shutdown(socket.SHUT_WR)  # unlike close, this works although a forked child has the socket

    def _wait(self, watchdog: subprocess.Popen[bytes]) -> None:
        """Read the report of the watchdog when that has exited. This runs in the thread."""
        watchdog_code = watchdog.wait()
        lines: list[str] = []
        with suppress(OSError):
            lines = self._channel.recv(4096, socket.MSG_DONTWAIT).decode().splitlines()
        report = {word: int(number) for word, number in map(str.split, lines)}

        has_deserted = report.keys() == {"started"}
        if has_deserted:
            _kill_group(report["started"])
        self._reactor.callFromThread(self._conclude, report, watchdog_code, has_deserted)

    def _conclude(self, report: dict[str, int], watchdog_code: int, has_deserted: bool) -> None:
        self._channel.close()
        if not has_deserted:  # otherwise, nobody knows when the processes end, so the lease has to run out
            self._leave_lease()

        if self._is_cancelled:
            if has_deserted:  # or the work could start a successor beside what is left of this job
                self._lease.give_up(OutcomeUnknown(f"the watchdog for {self._program} was killed, or has failed"))
            self.errback(CancelledError())
        elif "exited" in report:
            if "left" in report:
                self._warn_of_leftovers(report["started"], report["exited"])
            self.callback(report["exited"])
        else:
            self.errback(self._error(report, watchdog_code))

    def _warn_of_leftovers(self, pid: int, code: int) -> None:
        """Name the job without its arguments, which may have secrets."""
        text = (
            "{program} (process {pid}, lease of entry {index}) has exited with {code}, and the processes that it has "
            "left behind were stopped; what they wrote may be incomplete"
        )
        _log.warn(text, program=self._program, pid=pid, index=self._lease.id.index, code=code)

    def _error(self, report: dict[str, int], watchdog_code: int) -> Exception:
        for word, path in (("no_program", self._program), ("no_directory", self._cwd)):
            if word in report:
                error = OSError(report[word], os.strerror(report[word]), path)
                return self._lease.give_up(TemporaryError(str(error))) if error.errno in _SHORTAGES else error

        if watchdog_code > 0 and "started" not in report:
            text = f"the watchdog for {self._program} cannot start; see the job's stderr"
            return self._lease.give_up(TemporaryError(text))
        if "stopped" not in report:
            cause = "its watchdog was killed, or has failed"
        elif report["stopped"]:
            cause = f"its watchdog has got {signal.Signals(report['stopped']).name}"
        else:
            cause = "its lease was ending"
        return self._lease.give_up(OutcomeUnknown(f"{self._program} was stopped because {cause}"))


def _kill_group(group: int) -> None:
    """Kill the job of a dead watchdog, and collect its processes, which are children of this one if it is process 1."""
    with suppress(OSError):
        os.killpg(group, signal.SIGKILL)
        while True:
            os.waitpid(-group, 0)
