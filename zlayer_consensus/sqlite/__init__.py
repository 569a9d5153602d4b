"""An application's state in SQLite."""

from ._application import SqliteApplication
from ._database import Database, Rows

__all__ = ["Database", "Rows", "SqliteApplication"]
