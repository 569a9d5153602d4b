"""Describes the machine and the versions of a measurement, without identifying the machine or its owner."""

from __future__ import annotations

import os
import platform
import sys
import time
from contextlib import suppress
from datetime import UTC, datetime
from importlib.metadata import PackageNotFoundError, version
from statistics import median

from tests.kits.real_nodes.clusters import Etcd
from zlayer_consensus._util.version import VERSION

from ._hashicorp import hashicorp_version, missing_hashicorp

__all__ = ["Steal", "describe", "sync_ms"]

_SYNCS = 200


def describe(directory: str) -> dict[str, str]:
    """Return the machine, its load, its disk, the versions and the day, as texts.

    :param directory: where the clusters keep their data.
    """
    memory = os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES") / (1 << 30)
    python = f"Python {platform.python_version()}"
    if sys.base_prefix == "/usr":  # how it was compiled changes its speed (docs/production/deploy.rst)
        python += f" of {platform.freedesktop_os_release()['PRETTY_NAME']}"
    versions = [f"zlayer-consensus {VERSION}", python]
    if not Etcd.missing():
        versions.append(f"etcd {Etcd.version()}")
    for library in ("PySyncObj", "asyncpg"):
        with suppress(PackageNotFoundError):
            versions.append(f"{library} {version(library)}")
    if not missing_hashicorp():
        versions.append(f"hashicorp/raft {hashicorp_version()}")
    system = f"Linux {platform.release().partition('-')[0]}"
    return {
        "machine": f"{os.cpu_count()} cores ({_processor()}), {memory:.0f} GiB of memory, {system}",
        "load": f"{os.getloadavg()[0]:.1f}",
        "disk": f"{_disk(directory)}; fdatasync of 4 KiB takes {sync_ms(directory):.1f} ms",
        "versions": ", ".join(versions),
        "day": f"{datetime.now(UTC):%Y-%m-%d}",
    }


class Steal:
    """Measures steal time from now on: the time in which a virtual machine waits for its host to run it."""

    def __init__(self) -> None:
        self._before = self._ticks()

    @staticmethod
    def _ticks() -> list[int]:
        with open("/proc/stat", encoding="ascii") as file:
            return [int(each) for each in file.readline().split()[1:9]]  # the last of these is the steal time

    def percent(self) -> float:
        """Return the steal time so far, as a share of all processor time."""
        passed = [now - before for now, before in zip(self._ticks(), self._before, strict=True)]
        return 100 * passed[-1] / max(sum(passed), 1)


def _processor() -> str:
    with open("/proc/cpuinfo", encoding="utf-8") as file:
        names = [line.partition(":")[2].strip() for line in file if line.startswith("model name")]
    return names[0] if names else platform.machine()


def _disk(directory: str) -> str:
    """Return the kind of disk, and its file system."""
    device = os.stat(directory).st_dev
    number = f"{os.major(device)}:{os.minor(device)}"
    with open("/proc/self/mountinfo", encoding="utf-8") as file:
        mounts = [line.split(" - ") for line in file]
    kinds = [right.split()[0] for left, right in mounts if left.split()[2] == number]
    file_system = kinds[0] if kinds else "unknown file system"
    block = os.path.realpath(f"/sys/dev/block/{number}")
    if not os.path.exists(block):
        return f"{file_system}, not on a disk"
    if "/virtio" in block:
        return f"virtual disk, {file_system}"
    # A partition has no queue of its own.
    queues = [os.path.join(each, "queue", "rotational") for each in (block, os.path.dirname(block))]
    for queue in filter(os.path.exists, queues):
        with open(queue, encoding="ascii") as file:
            return f"{'hard disk' if file.read().strip() == '1' else 'SSD'}, {file_system}"
    return file_system


def sync_ms(directory: str) -> float:
    """Return the milliseconds that a small write with fdatasync takes, as a median."""
    path = os.path.join(directory, "sync")
    descriptor = os.open(path, os.O_CREAT | os.O_RDWR, 0o600)
    taken = []
    try:
        os.posix_fallocate(descriptor, 0, _SYNCS << 12)
        os.fsync(descriptor)
        for number in range(_SYNCS):
            started = time.perf_counter()
            os.pwrite(descriptor, bytes(4096), number << 12)
            os.fdatasync(descriptor)
            taken.append(time.perf_counter() - started)
    finally:
        os.close(descriptor)
        os.unlink(path)
    return 1e3 * median(taken)
