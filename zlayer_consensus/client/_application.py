"""The client for an application of one's own."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable
from typing import Any, Generic, Self, TypeVar, cast

from twisted.internet.defer import Deferred
from twisted.internet.interfaces import IReactorTime
from twisted.web.iweb import IAgent

from .._encoding.raft_types import Query, RaftTypes, Request, Response
from ..errors import ResultUnavailable
from ..tls import ClientTls
from ._calls import Calls
from ._cluster import ClusterClient

_T = TypeVar("_T")


class ApplicationClient(ClusterClient, Generic[Request, Response]):
    """Sends the commands and queries of an application to its cluster.

    It has the behaviour, the methods and the further parameters of a :class:`ClusterClient`.
    Each method reports its errors through its Deferred, within its ``timeout`` in seconds. Cancelling the
    Deferred stops waiting, but a command may still be applied.

    :param name: the name of the :class:`~zlayer_consensus.Application`. A cluster that runs another one refuses every
        call with :exc:`~zlayer_consensus.errors.RequestRefused` and the reason ``other_application``. ``*`` stands
        for any application.
    :param types: the application's types, with ``client_commands`` or ``client_queries``.
    :raises ValueError: if the name, an address, the cluster's id or the token is invalid.
    """

    def __init__(
        self,
        reactor: Any,
        addresses: Iterable[str] | None,
        name: str,
        types: RaftTypes[Request, Response],
        *,
        discover: bool = True,
        cluster_id: str = "",
        clock: IReactorTime | None = None,
        tls: ClientTls | None = None,
        token: str | Callable[[], str] = "",
        timeout: float = 10.0,
        agent: IAgent | None = None,
    ) -> None:
        if not re.fullmatch("[!-~]+", name):
            raise ValueError(f"{name!r} is not the name of an application")
        if not isinstance(types, RaftTypes):
            raise TypeError(f"types must be a RaftTypes, from declare_raft_types, not {types!r}")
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
        self._name = name
        self._types = types
        self._calls = Calls(self._members, self.clock, name)

    def at(self, address: str) -> Self:
        """See :meth:`ClusterClient.at`."""
        client = super().at(address)
        client._calls = Calls(client._members, self.clock, self._name)
        return client

    def propose(self, command: Request, *, timeout: float | None = None) -> Deferred[Response]:
        """Replicate a command, and apply it at most once; fires with the result of ``apply``.

        :raises DomainError: if ``apply`` raised it, as the command's result.
        :raises ResultUnavailable: the command was applied, but its result was lost, or does not fit the types.
        :raises OutcomeUnknown: the command may have been applied, or may still be.
        :raises ConsensusError: after any other error, the command is not applied. That includes ``CommandRefused``, a
            subclass of ``DomainError``, and ``ConversionError`` if the client's or the node's types do not allow it.
        """

        async def run() -> Response:
            self._thread.check()
            response = await self._calls.propose(self._types.client_command_codec.encode(command), self._limit(timeout))
            try:
                return self._types.decode_response(response.body)
            except Exception as error:  # the application's classes may raise anything
                raise ResultUnavailable(response.log_index, str(error)) from error

        return Deferred.fromCoroutine(run())

    def query(self, query: Query[_T], timeout: float | None = None, *, linearizable: bool = True) -> Deferred[_T]:
        """Execute a query; fires with its result.

        :param linearizable: whether the result has to reflect every command that was acknowledged before this call.
            Otherwise a member uses its own state, which needs no leader.
        :raises DomainError: if the application's function raised it. Any other exception of that function is a
            ``RequestRefused`` with the reason ``query_failed``.
        :raises ConversionError: if the query or its result does not fit the client's or the node's types.
        """

        async def run() -> _T:
            self._thread.check()
            data = self._types.client_query_codec.encode(query)
            response = await self._calls.query(data, self._limit(timeout), linearizable)
            return cast("_T", self._types.result_codec(type(query), large=True).decode(response.body))

        return Deferred.fromCoroutine(run())
