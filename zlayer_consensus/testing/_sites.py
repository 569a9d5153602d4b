"""A node's real interface for clients, on simulated connections."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from twisted.internet.address import IPv4Address
from twisted.internet.defer import Deferred
from twisted.internet.interfaces import IProtocol, IProtocolFactory, IReactorTime, IStreamClientEndpoint
from twisted.python.failure import Failure
from twisted.web.resource import IResource, Resource, getChildForRequest
from zope.interface import implementer

from .._access.admission import TimeBudget
from .._config.clients import Clients
from .._http import LimitedSite, SiteLimits, limited_site
from ..daemon import Components, Listener, client_resource, make_host
from ..node import Application, ConsensusNode
from ..raft import ConsensusConfig
from ._connections import Socket

CLIENT: Final = IPv4Address("TCP", "10.0.0.1", 8000)
"""The address that both ends of a connection report."""


def client_site(
    node: ConsensusNode, application: Application, config: ConsensusConfig, clock: IReactorTime
) -> LimitedSite:
    """Return the site of a node, at which anybody may do anything. This calls the application's ``setup``."""
    budget = TimeBudget(clock)
    site = limited_site(Resource(), limits=SiteLimits(), reactor=clock, budget=budget)
    own_host, _, _ = node.client_address.rpartition(":")  # a blank node does not find it among the members
    listener = Listener(node, config, Components(site=site), Clients(), [own_host], clock)
    client_resource(make_host(application, node, budget, listener)).serve_at(site)
    return site


class WithErrorResponses(Resource):
    """Serves a resource in any site, such as that of ``StubTreq``, and responds to its exceptions as ``site`` does."""

    isLeaf = True

    def __init__(self, resource: IResource, site: LimitedSite) -> None:
        super().__init__()
        self._resource = resource
        self._site = site

    def render(self, request: Any) -> Any:
        """Pass the request on."""

        def failed(reason: Failure) -> Failure:
            if request.startedWriting:
                return default(reason)
            request.write(self._site.render_error(reason.value, None).set_up(request))
            request.finish()
            return reason

        default: Callable[[Failure], Failure] = request.processingFailed
        request.processingFailed = failed
        return getChildForRequest(self._resource, request).render(request)


class HttpSocket(Socket):
    """A socket with the rest of what HTTP needs of a transport."""

    disconnecting = False
    stopProducing = Socket.loseConnection

    def getPeer(self) -> IPv4Address:
        """See ``ITransport``."""
        return CLIENT

    getHost = getPeer


@implementer(IStreamClientEndpoint)
class Endpoint:
    """An endpoint that connects with a function."""

    def __init__(self, connect: Callable[[IProtocolFactory], Deferred[IProtocol]]) -> None:
        self._connect = connect

    def connect(self, protocolFactory: IProtocolFactory) -> Deferred[IProtocol]:
        """Connect."""
        return self._connect(protocolFactory)
