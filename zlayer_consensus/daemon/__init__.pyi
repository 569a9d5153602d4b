"""What other packages import from this one, each when it is first used. Only the names in ``__all__`` are public."""

from ._api._web._route_types import HttpRequest as HttpRequest
from ._api._web._route_types import HttpResponse as HttpResponse
from ._api._web._route_types import Policy as Policy
from ._api._web._route_types import RequestKind as RequestKind
from ._api._web._route_types import TimeBudget as TimeBudget
from ._api._web._route_types import ANYBODY as ANYBODY
from ._api._web._route_types import Principal as Principal
from ._api._web._route_types import Right as Right
from ._api._monitoring._components import Components as Components
from ._api._host import Host as Host
from ._api._host import Listener as Listener
from ._api._host import make_host as make_host
from ._api._resource import client_resource as client_resource
from ._application import application_named as application_named
from ._config._advertised import bound_to as bound_to
from ._config._effective import effective_config as effective_config
from ._config._model import NodeConfig as NodeConfig
from ._config._parser import load_config as load_config
from ._node_service import node_service as node_service
from ._node_service import NodeService as NodeService
from ._process._descriptors import connection_limits as connection_limits
from ._run import run as run
from ._run import run_from_environment as run_from_environment
from ._application import check_state as check_state
