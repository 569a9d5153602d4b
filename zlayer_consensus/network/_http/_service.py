"""The server side of the HTTP transport: a resource for any site, or a whole site."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from twisted.internet.interfaces import IReactorTime
from twisted.web.resource import Resource

from ..._access.admission import TimeBudget
from ..._http import LimitedSite, SiteLimits, limited_site
from .._interfaces import Envelope, HasRaftService, IRaftService, raft_service_of
from .._stream._frames import Traffic
from ._server import RpcServer

if TYPE_CHECKING:
    from ._resource import RpcResource


def raft_service_resource(
    service: HasRaftService | IRaftService,
    *,
    clock: IReactorTime | None = None,
    budget: TimeBudget | None = None,
    traffic: Traffic | None = None,
    on_disconnect: Callable[[Envelope], object] | None = None,
) -> RpcResource:
    """Return a resource that serves the peers' requests to a node. It can be mounted in any twisted.web site.

    Mount it as the child named ``raft`` where the node's address points. For the address ``host:port`` that is
    ``root.putChild(b"raft", raft_service_resource(node))``, which serves ``/raft/vote`` and so on. For the address
    ``http://host:port/inner`` it is the child ``raft`` of the child ``inner``.

    In a stock ``Site``, each call is a POST request, whose body twisted.web reads before the resource can refuse it.
    :func:`~zlayer_consensus.network.raft_site` also accepts streams, and does not read bodies that are too large or
    come from a caller that the node refuses.

    This function installs the default reactor if there is none, because Klein does so.

    :param service: the node, or its ``raft_service``.
    :param clock: limits the rate of log lines; the default is the reactor.
    :param budget: divides the time of the event loop among all streams; by default they have their own share.
    :param traffic: counts the bytes of requests and replies.
    :param on_disconnect: called with a caller whose last connection has closed, before the node is told.
    """
    # Not imported above: Klein installs the default reactor, and the application may want to choose another one.
    from ._resource import RpcResource

    if clock is None:
        from twisted.internet import reactor

        clock = IReactorTime(reactor)
    return RpcResource(RpcServer(raft_service_of(service), clock, budget or TimeBudget(clock), traffic, on_disconnect))


def raft_site(
    service: HasRaftService | IRaftService,
    reactor: Any,
    *,
    connections: int = 1000,
    traffic: Traffic | None = None,
    wan: bool = False,
    on_disconnect: Callable[[Envelope], object] | None = None,
) -> LimitedSite:
    """Return a site that serves the peers' requests to a node and nothing else. It does not log requests.

    :param service: the node, or its ``raft_service``.
    :param connections: the maximum number of connections that peers may open.
    :param traffic: counts the bytes of requests and replies.
    :param wan: whether replies are sent with BBR as TCP's congestion control, if the system allows it.
    :param on_disconnect: called with a caller whose last connection has closed, before the node is told.
    """
    root = Resource()
    site = limited_site(root, limits=SiteLimits(body_rate=0, connections=connections, clients="peers"), reactor=reactor)
    site.bbr = wan
    budget = site.admission.budget
    raft = raft_service_resource(service, clock=reactor, budget=budget, traffic=traffic, on_disconnect=on_disconnect)
    root.putChild(b"raft", raft)
    site.serve(root, raft.route)
    return site
