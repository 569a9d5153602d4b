"""What other packages import from this one, each when it is first used. Only the names in ``__all__`` are public."""

from ._class import ReplicatedDatabase as ReplicatedDatabase
from ._changes import describe_changes as describe_changes
from ._database import Database as Database
from ._database import Rows as Rows
from ._files import ordinary_file as ordinary_file
from ._files import snapshot_file as snapshot_file
from ._files import SQLITE_MAGIC as SQLITE_MAGIC
