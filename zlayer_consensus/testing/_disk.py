"""The simulated disk for a state machine with files of its own."""

from __future__ import annotations

from collections.abc import Callable
from random import Random
from typing import TypeAlias

import attrs
from twisted.internet.interfaces import IReactorTime
from twisted.internet.task import Clock

from ..application import Application
from ..storage import IExecutor, IFileSystem, InlineExecutor
from ..types import Request, Response, State
from ._simfs import SimulatedFileSystem


@attrs.frozen(kw_only=True)
class Disk:
    """The simulated disk of one node, for a state machine with files of its own.

    The test kit takes a function ``application(disk)`` wherever it takes an application. The machine of the application
    that it returns must use this disk for all access to its files.

    :param file_system: the file system.
    :param directory: the directory for the files of the machine. Its parent exists, and also holds the snapshots.
    :param executor: runs the writes.
    :param read_executor: runs the reads, for which clients are waiting.
    :param clock: the clock of the node's process.
    :param random: for settings that may differ between replicas. The effect of a command must not depend on it.
    """

    file_system: IFileSystem
    directory: str
    executor: IExecutor
    read_executor: IExecutor
    clock: IReactorTime
    random: Random


Testable: TypeAlias = Application[Request, Response, State] | Callable[[Disk], Application[Request, Response, State]]
"""An application, or a function that returns one whose machine keeps its files on the given disk."""


def inline_disk(
    file_system: IFileSystem | None = None, directory: str = "/files", clock: IReactorTime | None = None
) -> Disk:
    """Return a disk whose operations complete at once; by default an empty one, with a clock that never moves."""
    inline = InlineExecutor()
    return Disk(
        file_system=file_system or SimulatedFileSystem(),
        directory=directory,
        executor=inline,
        read_executor=inline,
        clock=clock or Clock(),
        random=Random(0),
    )


def application_on(
    application: Testable[Request, Response, State], disk: Callable[[], Disk] = inline_disk
) -> Application[Request, Response, State]:
    """Return the application for one process. ``disk`` is called only if the application needs one.

    :raises TypeError: if ``application`` is neither an application, nor a function that returns one.
    """
    if isinstance(application, Application):
        return application
    rule = "application must be a zlayer_consensus.Application, or a function of a Disk that returns one"
    if isinstance(application, type) or not callable(application):
        raise TypeError(f"{rule}, not {application!r}")
    made: object = application(disk())
    if not isinstance(made, Application):
        raise TypeError(f"{rule}, but {application!r} returns {made!r}")
    return made
