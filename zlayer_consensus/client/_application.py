"""The client of an application, for Twisted programs."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Any, Self

from twisted.internet.defer import Deferred
from twisted.internet.interfaces import IReactorTime
from twisted.web.iweb import IAgent

from .._calls.application import Calls
from .._encoding.raft_types import Request, Response
from .._util.deferreds import for_caller
from .._util.functions import with_fields_of
from ._application_calls import ApplicationCalls, described
from ._cluster import ClusterClient

if TYPE_CHECKING:
    from ..node import Application
    from ..tls import ClientTls


@with_fields_of(ClusterClient)
class ApplicationClient(ClusterClient, Calls[Request, Response]):
    """Sends the commands and queries of an application to its cluster.

    It has the methods of :class:`~zlayer_consensus.Calls`, and the behaviour, the methods and the further parameters of
    a :class:`ClusterClient`. All calls of ``watch`` and ``wait_until`` share two connections to one member, except
    behind a balancer (:ref:`load-balancer`). They may end up to 0.8 s before their timeout. If the cluster is
    unavailable for half a minute of a wait, the client logs a warning.

    :param application: an :class:`~zlayer_consensus.Application`. A cluster that runs one with another name refuses
        every call with :exc:`~zlayer_consensus.errors.RequestRefused` and the reason ``other_application``.
    :param addresses: ``host:port`` or the URL of one or more members; by default from the environment.
    :param timeout: the default timeout of each call, in seconds.
    :raises TypeError: if ``application`` is not an application.
    :raises ValueError: if an address, the cluster's id or the token is invalid.
    """

    def __init__(
        self,
        reactor: Any,
        application: Application[Request, Response, Any] | type[Request],
        addresses: Iterable[str] | None = None,
        *,
        discover: bool = True,
        cluster_id: str = "",
        clock: IReactorTime | None = None,
        tls: ClientTls | None = None,
        token: str | Callable[[], str] = "",
        timeout: float = 10.0,
        agent: IAgent | None = None,
    ) -> None:
        self._described = described(application)
        super().__init__(
            reactor,
            addresses,
            discover=discover,
            cluster_id=cluster_id,
            clock=clock,
            tls=tls,
            token=token,
            timeout=timeout,
            agent=agent,
        )
        self._calls = ApplicationCalls(self._cluster, self._described)

    def at(self, address: str) -> Self:
        """Return a client that only asks the member at ``address``. It shares this one's connections."""
        client = super().at(address)
        client._calls = ApplicationCalls(client._cluster, self._described)
        return client

    @for_caller
    def _call(self, name: str, /, *args: Any, **kwargs: Any) -> Deferred[Any]:
        return Deferred.fromCoroutine(getattr(self._calls, name)(*args, **kwargs))
