"""The interface for clients in front of any node, without the rest of a service."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from twisted.web.resource import IResource

from tests.kits.applications.functions import function_application
from zlayer_consensus import Application, ConsensusConfig, ConsensusNode, Host
from zlayer_consensus._config.clients import Clients
from zlayer_consensus.daemon import TimeBudget
from zlayer_consensus.daemon._api import _resource
from zlayer_consensus.daemon._api._host import Listener, make_host
from zlayer_consensus.daemon._api._monitoring import _status
from zlayer_consensus.daemon._api._monitoring._components import Components
from zlayer_consensus.status import Problem, Status

PLAIN: Application = function_application(list[object](), list.append)
"""An application that adds nothing to the interface."""


def host_of(
    node: ConsensusNode,
    application: Application,
    clock: Any = None,
    components: Components | None = None,
    *,
    config: ConsensusConfig | None = None,
    allowed_hosts: Iterable[str] = (),
    clients: Clients | None = None,
    budget: TimeBudget | None = None,
) -> Host:
    """Return the host of a node, after the application's setup. The default clock is the reactor."""
    if clock is None:
        from twisted.internet import reactor as clock
    clients = Clients() if clients is None else clients
    listener = Listener(node, config or ConsensusConfig(), components or Components(), clients, allowed_hosts, clock)
    return make_host(application, node, budget or TimeBudget(clock), listener)


def client_resource(
    node: ConsensusNode, application: Application, *arguments: Any, pages: IResource | None = None, **options: Any
) -> _resource.ClientResource:
    """Return the root resource, with the routes of the application."""
    host = host_of(node, application, *arguments, **options)
    return _resource.client_resource(host, pages, host.listener.components.history)


def problems(**components: Any) -> list[Problem]:
    status = Status(node_id=1, name="anna", role="leader")
    return [each.problem() for each in _status.find_problems(Components(**components), status)]
