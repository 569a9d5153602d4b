"""What an application that comes with the toolkit may add to the ``zconsensus`` command."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager
from typing import TYPE_CHECKING, Any, BinaryIO, ClassVar, NamedTuple, Protocol, TypeAlias

from .._plugins import CLI, load_plugins

if TYPE_CHECKING:
    from ..node import Application
    from ..status import Status
    from ._converter import Converter
    from ._finding import Finding


class ListedCommand(NamedTuple):
    """A command, and its line in the help.

    :param module: the module that defines ``NAME_command``, without ``zlayer_consensus.`` in front.
    """

    name: str
    module: str
    summary: str


class CommandGroup(NamedTuple):
    """The commands of an application, which are called as ``zconsensus NAME COMMAND``."""

    name: str
    summary: str
    commands: Sequence[ListedCommand]


class ClusterView(Protocol):
    """What ``status`` and ``doctor`` have learned about a cluster."""

    @property
    def statuses(self) -> Mapping[int, Status]:
        """The status of each member that has responded, directly or to a peer, by its id."""

    @property
    def voters(self) -> frozenset[int]:
        """The ids of the voters."""

    def name(self, node_id: int) -> str:
        """Return a member's name and address."""


class EntryFormat(Protocol):
    """Shows the commands in the log of an application that has its own processor. It gets them in their order."""

    def show(self, payload: bytes, with_data: bool) -> tuple[dict[str, Any], list[str]]:
        """Return the JSON fields of a payload, and its lines of text. Any exception means that it cannot be decoded."""


Importer: TypeAlias = Callable[[str, "Application", str, int], AbstractContextManager[BinaryIO]]
"""Turns a file of another program into a temporary backup. Its arguments are the path of the file, the application, a
directory on the disk for temporary files, and the time of the backup in milliseconds since 1970."""


class CliPlugin:
    """The base class of the plugins in ``_plugins.CLI``.

    Many commands load them, so a method imports what it needs only when it is called.
    """

    group: ClassVar[CommandGroup | None] = None
    """The application's own commands."""

    def findings(self, cluster: ClusterView, *, of_setup: bool) -> Iterable[Finding]:
        """Return what ``status`` and ``doctor`` report about a cluster.

        :param of_setup: whether to return the warnings that only ``doctor`` gives, instead of the others.
        """
        return ()

    def entry_format(self, state_kind: str, with_changes: bool) -> EntryFormat | None:
        """Return how the log tool shows the entries of a processor, if this plugin knows their kind of state."""
        return None

    def command_decoder(self, application: str | None) -> Callable[[bytes], object] | None:
        """Return how the log tool decodes the commands of an application, if this plugin knows it.

        :param application: its name, as in ``node.application``. With None, the decoder is only tried.
        """
        return None

    def json_fields(self, kind: type, fields: dict[str, Any]) -> dict[str, Any]:
        """Return the fields of a decoded command or result as the log tool prints them in JSON."""
        return fields

    def importer(self, path: str) -> Importer | None:
        """Return how ``restore`` converts a file that is no backup, if this plugin recognizes the file."""
        return None

    def converter(self, application: Application, directory: str) -> Converter | None:
        """Return how ``convert`` treats the old data of an application, if this plugin knows its kind of state.

        :param directory: for the converter's temporary files.
        """
        return None


def cli_plugins() -> Iterator[CliPlugin]:
    """Yield the plugins. Each is imported when its turn has come."""
    return load_plugins(CLI, CliPlugin)


def importer_for(paths: Sequence[str]) -> Importer | None:
    """Return what converts a file into a backup, if one of the files is of a kind that a plugin knows."""
    for path in paths:
        for plugin in cli_plugins():
            importer = plugin.importer(path)
            if importer is not None:
                return importer
    return None
