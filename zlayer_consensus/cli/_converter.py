"""The interface between ``zconsensus convert`` and the kinds of state that it converts."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from ..node import Application


class OldState(NamedTuple):
    """The application's part of an old snapshot.

    :param chunks: its chunks. They can be read once.
    :param shapes: the schema that the cluster had recorded; empty if it had none.
    :param version: the application's version at the snapshot.
    :param toolkit_level: the level at the snapshot, or 0 if it is from before there were levels.
    :param files: for each file that belongs to the snapshot, a function of offset and size that reads from it. Only
        snapshots from before version 0.1.0 have files.
    """

    chunks: Iterator[bytes]
    shapes: Mapping[str, Any]
    version: int
    toolkit_level: int
    files: Sequence[Callable[[int, int], bytes]] = ()


class Converter(ABC):
    """Converts the old state of one application. Its methods block.

    They raise ``ValueError`` or a ``ConsensusError`` if the data does not fit the application.

    :param directory: an empty directory for temporary files.
    """

    def __init__(self, application: Application, directory: str) -> None:
        self.application = application
        self.directory = directory
        self.warnings: list[str] = []
        """What the operator has to know about the result."""

    @abstractmethod
    def convert_state(self, old: OldState) -> Iterator[bytes]:
        """Return the chunks that the application's state machine would write today."""

    def convert_export(self, source: str) -> str:
        """Return the path of a converted copy of a file that :meth:`CliPlugin.importer` has recognized."""
        raise ValueError(f"it is an export of another kind of application than {self.application.name}")
