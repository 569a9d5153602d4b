"""Hides what Linux has and macOS lacks, from every Python process that has this directory on ``PYTHONPATH``.

Twisted then chooses the ``select`` reactor, as it does on macOS. To run any tests in this way::

    PYTHONPATH=$PWD/tests/kits/without_linux make test
"""

import errno
import fcntl
import os
import re
import select
import selectors
import socket
import sys
import time
from typing import Any

_NAMES = {
    os: r"fdatasync|posix_fa.*|POSIX_FADV_.*|sched_(?!yield|get_priority).*|O_(DIRECT|TMPFILE|PATH|NOATIME)|pipe2"
    r"|splice|pidfd_open|eventfd.*|memfd_create|copy_file_range|.*xattr|[gs]etres[ug]id|getrandom|unshare|setns",
    select: r"e?poll|EPOLL.*",
    socket: r"TCP_(QUICKACK|USER_TIMEOUT|INFO|CORK|KEEPIDLE|DEFER_ACCEPT)|SO_PEERCRED|SOCK_(NONBLOCK|CLOEXEC)|MSG_MORE",
    time: r"CLOCK_(BOOTTIME|TAI)",
    fcntl: r"F_OFD_.*|F_[GS]ETPIPE_SZ",
}
_PATHS = re.compile(r"/(proc|sys|dev/shm|dev/full)(/|$)")
_F_FULLFSYNC = 51
_fsync, _fcntl = os.fsync, fcntl.fcntl


def _fcntl_of_macos(fd: Any, command: int, *arguments: Any) -> Any:
    return _fsync(fd) if command == _F_FULLFSYNC else _fcntl(fd, command, *arguments)


def _fsync_of_macos(fd: Any) -> None:
    if sys._getframe(1).f_globals["__name__"].startswith("zlayer_consensus."):
        raise AssertionError("on macOS, fsync does not make data durable")
    _fsync(fd)


def _audit(event: str, arguments: tuple[Any, ...]) -> None:
    if event in ("open", "os.listdir", "os.scandir") and isinstance(arguments[0], str | bytes | os.PathLike):
        if _PATHS.match(os.fsdecode(arguments[0])):
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), arguments[0])
    # The only loopback address of macOS is 127.0.0.1.
    elif event == "socket.bind" and re.match(r"127\.(?!0\.0\.1$)", str(arguments[1][0])):
        raise OSError(errno.EADDRNOTAVAIL, os.strerror(errno.EADDRNOTAVAIL))


if sys.platform == "linux":
    for _module, _pattern in _NAMES.items():
        for _name in filter(re.compile(_pattern).fullmatch, dir(_module)):
            delattr(_module, _name)
            if _name in getattr(_module, "__all__", ()):
                _module.__all__.remove(_name)
    vars(selectors).update(DefaultSelector=selectors.SelectSelector)  # it has chosen epoll already
    if hasattr(os, "process_cpu_count"):
        vars(os).update(process_cpu_count=os.cpu_count)  # it has chosen sched_getaffinity already
    vars(fcntl).update(F_FULLFSYNC=_F_FULLFSYNC, fcntl=_fcntl_of_macos)
    vars(os).update(fsync=_fsync_of_macos)
    sys.addaudithook(_audit)
