"""What other packages import from this one, each when it is first used. Only the names in ``__all__`` are public."""

from ._application import ApplicationClient as ApplicationClient
from ._application_calls import ApplicationCalls as ApplicationCalls
from ._application_calls import described as described
from ._asyncio import AsyncioDriver as AsyncioDriver
from ._blocking import BlockingDriver as BlockingDriver
from ._blocking import run_blocking as run_blocking
from ._calls import Calls as Calls
from ._cluster import ClusterClient as ClusterClient
from ._cluster_calls import ClusterCalls as ClusterCalls
from ._deferreds import deferred_method as deferred_method
from ._deferreds import Ending as Ending
from ._driver import JSON as JSON
from ._driver import Request as Request
from ._json import JsonClient as JsonClient
from ._members import Retry as Retry
from ._responses import CallResponse as CallResponse
from ._responses import json_as as json_as
from ._responses import MALFORMED as MALFORMED
from ._responses import Response as Response
from ._settings import complete_settings as complete_settings
from ._settings import DEFAULT_ENDPOINTS as DEFAULT_ENDPOINTS
from ._settings import find_settings as find_settings
from ._settings import KnownCluster as KnownCluster
from ._settings import Settings as Settings
from ._driver import Exchange as Exchange
from ._treq import TreqDriver as TreqDriver
