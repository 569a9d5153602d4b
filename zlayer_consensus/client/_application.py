"""The client for an application of one's own."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable
from typing import Any, Generic, TypeVar, cast

from twisted.internet.defer import Deferred
from twisted.internet.interfaces import IReactorTime
from twisted.web.iweb import IAgent

from .._encoding.raft_types import Query, RaftTypes, Request, Response
from .._util.clock import monotonic
from ..errors import ResultUnavailable
from ..tls import ClientTls
from ._calls import Calls, connect
from ._settings import complete_settings
from ._waiting import ReactorThread

_T = TypeVar("_T")


class ApplicationClient(Generic[Request, Response]):
    """Sends the commands and queries of an application to its cluster.

    It finds the leader, fails over and batches calls as :class:`ConsensusClient` does, and has the same further
    parameters. Each method reports its errors through its Deferred, within its ``timeout`` in seconds. Cancelling the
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
        self.clock = monotonic(IReactorTime(reactor) if clock is None else clock)
        settings = complete_settings(addresses, discover, cluster_id, tls, token)
        members = connect(reactor, self.clock, settings, agent)
        self._caller = members.caller
        self._calls = Calls(members, self.clock, name)
        self._types = types
        self._timeout = timeout
        self._thread = ReactorThread(reactor)

    @property
    def cluster_id(self) -> str:
        """The id of the cluster that this client uses; empty until a member has responded."""
        return self._caller.cluster_id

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
            return cast("_T", self._types.result_codec(type(query)).decode(response.body))

        return Deferred.fromCoroutine(run())

    def close(self) -> Deferred[None]:
        """End all calls, and close all connections.

        Calls in progress and later ones fail with :exc:`~zlayer_consensus.errors.ClientClosed`. A command that was sent
        already fails with :exc:`~zlayer_consensus.errors.OutcomeUnknown`.
        """

        async def run() -> None:
            self._thread.check()
            await self._caller.close()

        return Deferred.fromCoroutine(run())

    def _limit(self, timeout: float | None) -> float:
        return self._timeout if timeout is None else timeout
