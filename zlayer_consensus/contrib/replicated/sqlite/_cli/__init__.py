"""What a state in SQLite adds to the ``zconsensus`` command.

- ``_backups``: converts between backups and ordinary SQLite files.
- ``_conversion``: reads a database from before version 0.3.0.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING

from ....._seam import CliPlugin

if TYPE_CHECKING:
    from ....._seam import Converter, EntryFormat, Importer
    from .....node import Application

__all__ = ["Databases"]


class Databases(CliPlugin):
    """The plugin of classes whose state is a database."""

    def entry_format(self, state_kind: str, with_changes: bool) -> EntryFormat | None:
        """Show the entries of a class whose state is a database."""
        if state_kind != "sqlite":
            return None

        from ..._cli._log import EvaluatedEntries

        return EvaluatedEntries(_describe_changes, with_changes)

    def importer(self, path: str) -> Importer | None:
        """Accept an ordinary SQLite file."""
        from ._backups import backup_of_database, is_database

        if is_database(path):
            return backup_of_database
        return None

    def converter(self, application: Application, directory: str) -> Converter | None:
        """Convert the data of a class whose state is a database."""
        from ....._seam import declaration_of, shapes_in

        if shapes_in(declaration_of(application, application.make_machine()).schema).get("evaluated") != "sqlite":
            return None

        from ._conversion import DatabaseConverter  # it needs the extra

        return DatabaseConverter(application, directory)


def _describe_changes(changes: bytes) -> Iterable[str]:
    from .._changes import describe_changes  # it is slow to import, and only --changes needs it

    return describe_changes(changes)
