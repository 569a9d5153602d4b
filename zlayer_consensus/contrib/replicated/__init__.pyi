"""The public names. Each is loaded when it is first used."""

from ._class import Replicated as Replicated
from ._index import Index as Index
from ._methods import command as command
from ._methods import query as query
from ._methods import task as task
from ._running import Timers as Timers
from ._running import current_task as current_task
