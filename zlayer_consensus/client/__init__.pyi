"""What other packages import from this one, each when it is first used. Only the names in ``__all__`` are public."""

from ._application import ApplicationClient as ApplicationClient
from ._caller import JSON as JSON
from ._caller import Request as Request
from ._calls import Calls as Calls
from ._calls import connect as connect
from ._cluster import ClusterClient as ClusterClient
from ._members import Retry as Retry
from ._members import STATUS as STATUS
from ._responses import Response as Response
from ._retries import is_temporary as is_temporary
from ._retries import pauses as pauses
from ._retries import SILENCE_TIMEOUT as SILENCE_TIMEOUT
from ._sessions import Sessions as Sessions
from ._settings import complete_settings as complete_settings
from ._settings import DEFAULT_ENDPOINTS as DEFAULT_ENDPOINTS
from ._json import JsonClient as JsonClient
from ._settings import find_settings as find_settings
from ._settings import Settings as Settings
from ._waiting import Ending as Ending
from ._waiting import ReactorThread as ReactorThread
from ._waiting import Slots as Slots
