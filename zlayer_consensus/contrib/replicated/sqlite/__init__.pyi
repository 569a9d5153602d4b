"""What other packages import from this one, each when it is first used. Only the names in ``__all__`` are public."""

from ._class import ReplicatedDatabase as ReplicatedDatabase
from ._database import Database as Database
from ._database import Rows as Rows
