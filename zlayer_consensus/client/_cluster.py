"""What every client of a cluster has: its connections, and the calls for status and administration."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable, Mapping
from copy import copy
from typing import Any, Self
from urllib.parse import urlencode

import msgspec
from twisted.internet.defer import Deferred
from twisted.internet.interfaces import IReactorTime
from twisted.web.iweb import IAgent

from .._util.clock import monotonic
from ..status import ClusterStatus, LogPosition, MembershipStatus, Status
from ..tls import ClientTls
from ._caller import JSON, Request
from ._calls import connect
from ._members import STATUS, Retry
from ._responses import Response
from ._settings import complete_settings
from ._waiting import ReactorThread


class ClusterClient:
    """Asks a cluster for its status, and administers it, whichever application it runs.

    The client finds and follows the leader, and fails over to another member when one fails. A call from another
    thread than the reactor's, or from an asyncio task, fails with ``RuntimeError`` and does nothing.

    A single call is sent at once, and calls that wait meanwhile share a request. Each has its own result, error and
    timeout. Calls that overlap in time have no order.

    Errors are those of :doc:`errors`, with the text and attributes that the node gave them. A request that a node
    refuses for another reason fails with :exc:`~zlayer_consensus.errors.RequestRefused`. If no member responds, the
    error is :exc:`~zlayer_consensus.errors.ClusterUnreachable`.

    :param reactor: for connections.
    :param addresses: client addresses of one or more members, as ``host:port`` or as URLs. The client discovers the
        other members through them. Without addresses, it reads the :ref:`environment variables <client-environment>`
        of ``zconsensus``, also for ``discover``, ``cluster_id``, ``tls`` and ``token`` unless they are given.
    :param discover: whether to use the addresses that the members advertise, too. Turn it off behind a proxy or tunnel.
    :param cluster_id: the cluster's id, as ``zconsensus status`` shows it. By default, the client takes it from the
        first of ``addresses`` that responds. It never changes, and nodes of other clusters refuse the requests.
    :param clock: for all timeouts and pauses. The default is the reactor, with monotonic time.
    :param tls: for ``https``, which is then the default. The nodes' certificates are checked.
    :param token: the client's token, if the nodes ask for one. To replace it while the client runs, pass a function
        that returns it, which is called for each request.
    :param timeout: the default timeout of each call, in seconds.
    :param agent: sends the requests, for tests without a network.
    :raises ValueError: if an address, the cluster's id or the token is invalid.
    """

    def __init__(
        self,
        reactor: Any,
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
        self.clock = monotonic(IReactorTime(reactor) if clock is None else clock)
        self._members = connect(
            reactor, self.clock, complete_settings(addresses, discover, cluster_id, tls, token), agent
        )
        self._caller = self._members.caller
        self._timeout = timeout
        self._thread = ReactorThread(reactor)

    @property
    def cluster_id(self) -> str:
        """The id of the cluster that this client uses; empty until a member has responded."""
        return self._caller.cluster_id

    def at(self, address: str) -> Self:
        """Return a client that only asks the member at this address.

        Both clients share their connections and their cluster id, and closing one closes the other.
        """
        client = copy(self)
        client._members = self._members.only(address)
        return client

    def close(self) -> Deferred[None]:
        """End all calls, and close all connections.

        Calls in progress and later ones fail with :exc:`~zlayer_consensus.errors.ClientClosed`. A command that was sent
        already fails with :exc:`~zlayer_consensus.errors.OutcomeUnknown`.
        """

        async def run() -> None:
            self._thread.check()
            await self._caller.close()

        return Deferred.fromCoroutine(run())

    # The cluster

    def status(self, *, timeout: float | None = None) -> Deferred[Status]:
        """Return the status of one member. Use :meth:`at` to choose it."""
        return self._send(STATUS, timeout, Retry.NEVER).addCallback(_decoded, Status)

    def cluster(self, *, timeout: float | None = None) -> Deferred[ClusterStatus]:
        """Return the status of all members, as collected by one of them."""
        return self._send(Request("GET", "/v1/cluster"), timeout, Retry.ALWAYS).addCallback(_decoded, ClusterStatus)

    def members(self, *, timeout: float | None = None) -> Deferred[MembershipStatus]:
        """Return the members of the cluster."""
        return self._send(Request("GET", "/v1/members"), timeout, Retry.ALWAYS).addCallback(_decoded, MembershipStatus)

    def add_member(
        self,
        node_id: int | str,
        peer_address: str,
        client_address: str = "",
        *,
        voter: bool = False,
        auto_promote: bool = False,
        wait: bool = False,
        timeout: float | None = None,
    ) -> Deferred[MembershipStatus]:
        """Add a node, which must already run.

        :param node_id: the node's id, or its name.
        :param peer_address: where the other members reach it.
        :param client_address: where clients reach it; by default the address that the node advertises.
        :param voter: promote it to voter as soon as it has caught up, and wait for that.
        :param auto_promote: the same, without waiting.
        :param wait: for a learner: whether to wait until it has caught up.
        :raises MembershipRefused: for a reason that :doc:`http-api` explains.
        """
        body: dict[str, Any] = {"name" if isinstance(node_id, str) else "id": node_id}
        body |= {"peer_address": peer_address, "client_address": client_address}
        body |= {"role": "voter"} if voter else {"auto_promote": auto_promote, "wait": wait}
        return self._post("/v1/members", body, timeout).addCallback(_membership)

    def promote_member(self, node_id: int, *, timeout: float | None = None) -> Deferred[MembershipStatus]:
        """Promote a learner to voter once it has caught up."""
        return self._post(f"/v1/members/{node_id}/promote", {}, timeout).addCallback(_membership)

    def move_member(
        self,
        node_id: int,
        peer_address: str,
        client_address: str = "",
        *,
        force: bool = False,
        timeout: float | None = None,
    ) -> Deferred[MembershipStatus]:
        """Change the address of a member.

        :param force: whether to change the address before the member has moved.
        """
        body = {"peer_address": peer_address, "client_address": client_address}
        options = {"force": "yes" if force else None}
        result = self._post(f"/v1/members/{node_id}/address", body, timeout, method="PUT", options=options)
        return result.addCallback(_membership)

    def replace_member(
        self, node_id: int, peer_address: str = "", *, timeout: float | None = None
    ) -> Deferred[MembershipStatus]:
        """Give a new id to a member that has lost its data.

        The member then receives the data from the others and becomes a voter again. To wait for that, call
        :meth:`promote_member` with the new id.

        :param peer_address: where it runs now, if that is not its address in the cluster.
        """
        result = self._post(f"/v1/members/{node_id}/replace", {"peer_address": peer_address}, timeout)
        return result.addCallback(_membership)

    def remove_member(
        self, node_id: int, *, retain: bool = False, force: bool = False, timeout: float | None = None
    ) -> Deferred[MembershipStatus]:
        """Remove a member permanently.

        :param retain: whether it stays as a learner.
        :param force: whether to remove it even if no majority of the remaining voters can be reached.
        """
        options = {"retain": "yes" if retain else None, "force": "yes" if force else None}
        result = self._post(f"/v1/members/{node_id}", None, timeout, method="DELETE", options=options)
        return result.addCallback(_membership)

    def transfer(self, target: int | None = None, *, timeout: float | None = None) -> Deferred[int]:
        """Transfer leadership to a voter, by default the most up-to-date one; return the new leader's id."""
        body = {} if target is None else {"target": target}
        return self._post("/v1/transfer", body, timeout).addCallback(lambda response: int(response["leader_id"]))

    def snapshot(self, node_id: int | None = None, *, timeout: float | None = None) -> Deferred[LogPosition]:
        """Make one member take a snapshot, and return its position. Use :meth:`at` to choose the member.

        :param node_id: the id of the expected member. Any other member refuses with the reason ``target_mismatch``.
        """

        async def run() -> LogPosition:
            body = json.dumps({} if node_id is None else {"id": node_id}).encode()
            request = Request("POST", "/v1/snapshot", body, JSON, is_long=True)
            found = (await self._send(request, timeout, Retry.NEVER)).json["snapshot"]
            return LogPosition(found["term"], found["index"])

        return Deferred.fromCoroutine(run())

    def check_writes(self, *, timeout: float | None = None) -> Deferred[int]:
        """Verify that writes through one member work, by committing a no-op entry; return its index.

        Use :meth:`at` to choose the member. See :meth:`ConsensusNode.check_writes
        <zlayer_consensus.node.ConsensusNode.check_writes>`.
        """
        sending = self._send(Request("POST", "/v1/check", b"{}", JSON, waits=True), timeout, Retry.NEVER)
        return sending.addCallback(lambda response: int(response.json["index"]))

    def backup(
        self, on_chunk: Callable[[bytes], object], *, stale: bool = False, timeout: float | None = None
    ) -> Deferred[int]:
        """Save the state of the cluster, with every write that was acknowledged before.

        :param on_chunk: called with each chunk of the file that :doc:`backup` describes.
        :param stale: save the state of the member instead, which needs no leader.
        :param timeout: seconds without data after which the backup fails.
        :return: the log index of the state.
        :raises PeerUnreachable: if the file ends too early.
        """
        request = Request("GET", "/v1/backup" + _query(consistency="stale" if stale else None), is_long=True)
        return self._send(request, timeout, Retry.NEVER, on_chunk).addCallback(Response.number, "X-ZLayer-Index")

    # Requests

    def _limit(self, timeout: float | None) -> float:
        return self._timeout if timeout is None else timeout

    def _send(
        self, request: Request, timeout: float | None, retry: Retry, on_chunk: Callable[[bytes], object] | None = None
    ) -> Deferred[Response]:
        async def run() -> Response:
            self._thread.check()
            return await self._members.send(request, self._limit(timeout), retry, on_chunk)

        return Deferred.fromCoroutine(run())

    def _post(
        self,
        path: str,
        value: Any,
        timeout: float | None,
        *,
        method: str = "POST",
        options: Mapping[str, str | None] | None = None,
    ) -> Deferred[Any]:
        """Send an administrative request, for which the node may use the whole timeout."""

        async def run() -> Any:
            body = None if value is None else json.dumps(value).encode()
            request = Request(method, path + _query(**(options or {})), body, JSON, waits=True, is_long=True)
            return (await self._send(request, timeout, Retry.UNLESS_DONE)).json

        return Deferred.fromCoroutine(run())


def _query(**options: str | bytes | int | None) -> str:
    """Return the query with those options that are not None."""
    given = {name: value for name, value in options.items() if value is not None}
    return "?" + urlencode(given) if given else ""


def _decoded(response: Response, kind: type[Any]) -> Any:
    return msgspec.json.decode(response.body, type=kind)


def _membership(plain: Any) -> MembershipStatus:
    return msgspec.convert(plain, MembershipStatus)
