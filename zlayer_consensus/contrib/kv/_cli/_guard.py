"""The process that runs the command of ``zconsensus kv lock``, and ends it before the lock's lease can expire.

It is a process of its own, so that it also does this if ``zconsensus kv lock`` is killed, is stopped or hangs. It runs
as a script and imports only the standard library, because the lock is already held while it starts.

The arguments are a socket's descriptor, the deadline, the grace period and the command. Deadlines are times of
:func:`now`. These lines are exchanged on the socket:

- to the guard: ``deadline TIME`` after each renewal of the lease, ``signal NUMBER``, and ``lost``. The end of the
  connection counts as ``lost``.
- from the guard: ``started PID`` before the command runs, and finally ``exited STATUS`` or ``lost``, once the command's
  process group has ended. ``failed ERRNO`` means that the command could not be started.
"""

from __future__ import annotations

import os
import select
import signal
import socket
import subprocess
import sys
import time
from contextlib import suppress
from typing import Final

FORWARDED: Final = (signal.SIGHUP, signal.SIGINT, signal.SIGQUIT, signal.SIGTERM, signal.SIGUSR1, signal.SIGUSR2)
"""The signals that ``zconsensus kv lock`` passes on to its command."""
_POLL_SECONDS: Final = 0.02
"""The longest sleep. Polling notices what no event reports: the end of a process group, and a machine's resumption."""


def now() -> float:
    """Return the seconds of a clock that all processes share, and that runs on while the machine is suspended."""
    return time.clock_gettime(getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC))


def signal_group(group: int, number: int) -> bool:
    """Send a signal to a process group; return whether the group exists."""
    try:
        os.killpg(group, number)
    except ProcessLookupError:
        return False
    except PermissionError:
        pass  # its processes belong to another user
    return True


def _pass_terminal(holder: int, receiver: int) -> bool:
    """Move a process group to the terminal's foreground, if ``holder`` is there now; return whether it was."""
    with suppress(OSError), open("/dev/tty", "rb", buffering=0) as terminal:
        if os.tcgetpgrp(terminal.fileno()) == holder:
            os.tcsetpgrp(terminal.fileno(), receiver)
            return True
    return False


class _Guard:
    """Supervises one command.

    :param deadline: when the command must be dead.
    :param grace: the seconds between SIGTERM and SIGKILL.
    """

    def __init__(self, channel: socket.socket, deadline: float, grace: float) -> None:
        self._channel = channel
        self._deadline = deadline
        self._grace = grace
        self._caller = os.getpgid(os.getppid())
        self._received = b""
        self._is_lost = False
        self._group = 0
        self._status: int | None = None
        self._needs_terminal = False

    def run(self, command: list[str]) -> None:
        """Run the command, and report its outcome."""
        if not self._may_run():
            self._send("lost")
            return
        try:
            # Descriptors that the caller has inherited, such as those of make's job server, are passed on.
            process = subprocess.Popen(
                command,
                close_fds=False,
                process_group=0,
                preexec_fn=self._report_start,  # noqa: PLW1509 - the guard has no threads
            )
        except OSError as error:
            self._send(f"failed {error.errno}")
            return
        self._group = process.pid
        signal.signal(signal.SIGTTOU, signal.SIG_IGN)  # otherwise, a background process cannot pass the terminal on
        try:
            while self._status is None and self._may_run():
                self._receive()
                self._check_command()
            outcome = f"exited {self._status}" if self._may_run() else "lost"
        finally:
            self._end_group()
            _ = _pass_terminal(self._group, self._caller)
        self._send(outcome)

    def _report_start(self) -> None:
        """Run in the new process before the command does, so the caller can kill it however early the guard dies."""
        self._send(f"started {os.getpid()}")

    def _may_run(self) -> bool:
        self._is_lost = self._is_lost or now() >= self._deadline - self._grace
        return not self._is_lost

    def _send(self, line: str) -> None:
        with suppress(OSError):  # the caller was killed
            self._channel.sendall(f"{line}\n".encode())

    def _receive(self) -> None:
        """Wait a moment for lines from the caller, and execute them."""
        if not select.select([self._channel], [], [], _POLL_SECONDS)[0]:
            return
        data = b""
        with suppress(OSError):
            data = self._channel.recv(4096)
        *lines, self._received = (self._received + data).split(b"\n")
        for word, _, argument in (line.partition(b" ") for line in (lines if data else [b"lost"])):
            if word == b"deadline":
                self._deadline = float(argument)
            elif word == b"signal":
                self._signal(int(argument))
            else:
                self._is_lost = True

    def _signal(self, number: int) -> None:
        _ = signal_group(self._group, number)
        _ = signal_group(self._group, signal.SIGCONT)  # a stopped process would not act on the signal

    def _check_command(self) -> None:
        """Note if the command has ended, and resume it if the terminal has stopped it."""
        if self._status is not None:
            return
        pid, status = os.waitpid(self._group, os.WNOHANG | os.WUNTRACED)
        if pid and not os.WIFSTOPPED(status):
            code = os.waitstatus_to_exitcode(status)
            self._status = code if code >= 0 else 128 - code
        elif pid and os.WSTOPSIG(status) == signal.SIGTSTP:
            _ = signal_group(self._group, signal.SIGCONT)  # the shell cannot see this job, so it could not resume it
        elif pid and os.WSTOPSIG(status) != signal.SIGSTOP:
            self._needs_terminal = True
        # Only on demand, because a pager in the caller's pipeline may need the terminal, too.
        if self._needs_terminal and _pass_terminal(self._caller, self._group):
            self._needs_terminal = False
            _ = signal_group(self._group, signal.SIGCONT)

    def _end_group(self) -> None:
        """End the command, or the processes that it has left behind."""
        kill_at = min(self._deadline, now() + self._grace)
        if now() < kill_at:
            self._signal(signal.SIGTERM)
        while signal_group(self._group, 0):
            if now() >= kill_at:
                _ = signal_group(self._group, signal.SIGKILL)
                break
            time.sleep(_POLL_SECONDS)
            self._check_command()
        if self._status is None:
            _ = os.waitpid(self._group, 0)


def main(descriptor: str, deadline: str, grace: str, *command: str) -> None:
    """Run the guard with the arguments of its process."""
    # A supervisor may signal all processes of a service, and the guard has to outlive the command. The command inherits
    # no handlers, but it does inherit signals that are ignored, as under nohup.
    for number in FORWARDED:
        if signal.getsignal(number) != signal.SIG_IGN:
            signal.signal(number, lambda *_: None)
    with socket.socket(fileno=int(descriptor)) as channel:
        channel.set_inheritable(False)
        _Guard(channel, float(deadline), float(grace)).run(list(command))
        # If the guard closed first, a write of the caller could fail before the caller has read the outcome.
        with suppress(OSError):
            while channel.recv(4096):
                pass


if __name__ == "__main__":
    main(*sys.argv[1:])
