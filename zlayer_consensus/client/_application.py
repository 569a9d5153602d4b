"""The client of an application, for Twisted programs."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Any, Generic, Self, TypeVar, overload

from twisted.internet.defer import Deferred
from twisted.internet.interfaces import IReactorTime
from twisted.web.iweb import IAgent

from .._encoding.raft_types import Command, Query, Request, Response
from ._application_calls import ApplicationCalls, described
from ._cluster import ClusterClient

if TYPE_CHECKING:
    from ..node import Application
    from ..tls import ClientTls

_T = TypeVar("_T")


class ApplicationClient(ClusterClient, Generic[Request, Response]):
    """Sends the commands and queries of an application to its cluster.

    It has the behaviour, the methods and the further parameters of a :class:`ClusterClient`.
    Each method reports its errors through its Deferred, within its ``timeout`` in seconds. Cancelling the
    Deferred stops waiting, but a command may still be applied.

    :param application: a subclass of :class:`~zlayer_consensus.Replicated`, or an
        :class:`~zlayer_consensus.Application`. A cluster that runs one with another name refuses every call with
        :exc:`~zlayer_consensus.errors.RequestRefused` and the reason ``other_application``.
    :raises TypeError: if the class has a mistake.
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
        """See :meth:`ClusterClient.at`."""
        client = super().at(address)
        client._calls = ApplicationCalls(client._cluster, self._described)
        return client

    @overload
    def propose(self, command: Command[_T, Request], *, timeout: float | None = None) -> Deferred[_T]: ...
    @overload
    def propose(self, command: Request, *, timeout: float | None = None) -> Deferred[Response]: ...

    def propose(self, command: Any, *, timeout: float | None = None) -> Deferred[Any]:
        """Replicate a command, and apply it at most once; fires with its result.

        :raises DomainError: if the command raised it, as its result.
        :raises CallFailed: if it raised another exception. It has changed nothing, and is not retried.
        :raises ResultUnavailable: the command was applied, but its result was lost, or does not fit the types.
        :raises OutcomeUnknown: the command may have been applied, or may still be.
        :raises ConsensusError: after any other error, the command is not applied. That includes ``CommandRefused``, a
            subclass of ``DomainError``, and ``ConversionError`` if the client's or the node's types do not allow it.
        """
        return Deferred.fromCoroutine(self._calls.propose(command, timeout))

    def query(
        self, query: Query[_T, Request], timeout: float | None = None, *, linearizable: bool = True
    ) -> Deferred[_T]:
        """Execute a query; fires with its result.

        :param linearizable: whether the result has to reflect every command that was acknowledged before this call.
            Otherwise a member uses its own state, which needs no leader.
        :raises DomainError: if the application's function raised it.
        :raises CallFailed: if it raised another exception.
        :raises ConversionError: if the query or its result does not fit the client's or the node's types.
        """
        return Deferred.fromCoroutine(self._calls.query(query, timeout, linearizable))

    def wait_until(self, query: Query[_T | None, Request], timeout: float | None = None) -> Deferred[_T]:
        """Wait until a query has a true result; fires with that result. See :ref:`waiting`.

        It is linearizable, and has a connection of its own. While the cluster is unavailable or overloaded, it goes on,
        and logs a warning after half a minute. The other errors are those of :meth:`query`.

        :param timeout: seconds; by default there is no limit, whatever the client's ``timeout`` is. The node stops
            waiting up to 0.6 s sooner, so that its response arrives in time.
        :raises DeadlineExceeded: if the result was not true in time. If the cluster was unavailable at the end, the
            error says that instead.
        """
        return Deferred.fromCoroutine(self._calls.wait_until(query, timeout))
