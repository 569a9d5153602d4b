"""A file system of its own for each node, whose power can be cut. This needs Linux and root."""

from __future__ import annotations

import ctypes
import errno
import fcntl
import os
import struct
import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path

_SHUTDOWN = 0x8004587D
"""``EXT4_IOC_SHUTDOWN``"""
_NO_LOG_FLUSH = 2
"""Neither the data nor the journal is written, so all is lost that was not synced."""
_NEW_MOUNT_NAMESPACE = 0x20000
"""``CLONE_NEWNS``"""


class LoopDisks:
    """ext4 in a file beside each directory. Only this thread, and the processes that it starts later, see the mounts.

    :param directories: where to mount, by node id. They are created.
    :raises PermissionError: if this process cannot make or mount the file systems.
    """

    def __init__(self, directories: Mapping[int, str], size: int) -> None:
        self._directories = directories
        self._mounted: set[int] = set()
        try:
            _hide_mounts()
            for node_id, directory in directories.items():
                os.mkdir(directory, 0o700)
                with open(f"{directory}.img", "wb") as image:
                    image.truncate(size)
                _run("mkfs.ext4", "-q", "-m", "0", f"{directory}.img")
                self._mount(node_id)
                os.chmod(directory, 0o700)
                os.sync()
        except (OSError, subprocess.CalledProcessError) as error:
            self.unmount()
            raise PermissionError(f"cannot mount a file system in a file: {error}") from error

    def cut_power(self, node_id: int) -> None:
        """Drop what a node has not synced. Its process must have ended."""
        descriptor = os.open(self._directories[node_id], os.O_RDONLY)
        try:
            fcntl.ioctl(descriptor, _SHUTDOWN, struct.pack("I", _NO_LOG_FLUSH))
        finally:
            os.close(descriptor)
        self._unmount(node_id)
        self._mount(node_id)

    def unmount(self) -> None:
        """Unmount all file systems. The processes that use them must have ended."""
        for node_id in list(self._mounted):
            self._unmount(node_id)

    def _mount(self, node_id: int) -> None:
        directory = self._directories[node_id]
        _run("mount", "-o", "loop,noauto_da_alloc", f"{directory}.img", directory)  # a rename then syncs no data
        self._mounted.add(node_id)

    def _unmount(self, node_id: int) -> None:
        _run("umount", self._directories[node_id])
        self._mounted.remove(node_id)


def fill(path: Path) -> None:
    """Let a file take all the free space of its file system."""
    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT)
    try:
        for size in (16 << 20, 1 << 20, 4096):
            try:
                while True:
                    os.posix_fallocate(descriptor, os.fstat(descriptor).st_size, size)
            except OSError as error:
                if error.errno != errno.ENOSPC:
                    raise
    finally:
        os.close(descriptor)


def _hide_mounts() -> None:
    """Enter a mount namespace. A namespace that another program creates would keep a dead file system mounted."""
    if sys.platform != "linux" or ctypes.CDLL(None).unshare(_NEW_MOUNT_NAMESPACE):
        raise OSError("there is no mount namespace")
    _run("mount", "--make-rprivate", "/")


def _run(*command: str) -> None:
    subprocess.run(command, check=True, capture_output=True)
