"""The public names. Each is loaded when it is first used."""

from ._application import application_named as application_named
from ._node_service import NodeService as NodeService
from ._node_service import node_service as node_service
from ._run import run as run
