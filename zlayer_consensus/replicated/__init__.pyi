"""What other packages import from this one, each when it is first used. Only the names in ``__all__`` are public."""

from ._class import Replicated as Replicated
from ._definition import declared_fields as declared_fields
from ._definition import Definition as Definition
from ._executor import Executor as Executor
from ._methods import command as command
from ._methods import query as query
from ._running import running as running
from ._running import Timers as Timers
