"""The calls for status and administration, for any driver. The public clients have them under the same names."""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping
from typing import Any, Final, TypeVar
from urllib.parse import urlencode

from .._util.timeouts import check_timeout
from ..status import ClusterStatus, LogPosition, MembershipStatus, Status
from ._caller import Caller
from ._driver import JSON, Driver, Request
from ._members import STATUS, Members, Retry
from ._responses import Parse, Response, json_as, json_field
from ._settings import KnownCluster

_T = TypeVar("_T")
_MEMBERSHIP: Final = json_as(MembershipStatus)
_INDEX_HEADER: Final = b"x-zlayer-index"


class ClusterCalls:
    """One client's way to its cluster, whichever application that runs.

    :param timeout: the default timeout of each call, in seconds.
    :param check: raises ``RuntimeError`` if the caller's thread may not use the driver.
    """

    def __init__(self, connection: Members, timeout: float, check: Callable[[], None]) -> None:
        check_timeout(timeout)
        self.connection = connection
        self.timeout = timeout
        self.check = check

    @classmethod
    def connect(cls, driver: Driver, known: KnownCluster, timeout: float, check: Callable[[], None]) -> ClusterCalls:
        """Return the calls of a new client, without sending anything."""
        return cls(Members(Caller(driver, known.settings.token, known), known), timeout, check)

    def at(self, address: str) -> ClusterCalls:
        """Return calls that only ask one member, over the same connections."""
        return ClusterCalls(self.connection.only(address), self.timeout, self.check)

    async def close(self) -> None:
        """End all calls, and close all connections.

        Calls in progress and later ones fail with :exc:`~zlayer_consensus.errors.ClientClosed`. A command that was sent
        already fails with :exc:`~zlayer_consensus.errors.OutcomeUnknown`.
        """
        self.check()
        await self.connection.caller.driver.close()

    async def status(self, *, timeout: float | None = None) -> Status:
        """Return the status of one member. :meth:`at` chooses which."""
        return await self.send(STATUS, timeout, Retry.NEVER, json_as(Status))

    async def cluster(self, *, timeout: float | None = None) -> ClusterStatus:
        """Return the status of all members, as collected by one of them."""
        return await self.send(Request("GET", "/v1/cluster"), timeout, Retry.ALWAYS, json_as(ClusterStatus))

    async def members(self, *, timeout: float | None = None) -> MembershipStatus:
        """Return the members of the cluster."""
        return await self.send(Request("GET", "/v1/members"), timeout, Retry.ALWAYS, _MEMBERSHIP)

    async def add_member(
        self,
        node_id: int | str,
        peer_address: str,
        client_address: str = "",
        *,
        voter: bool = False,
        auto_promote: bool = False,
        wait: bool = False,
        timeout: float | None = None,
    ) -> MembershipStatus:
        """Add a node, which must already run.

        :param node_id: the node's id, or its name.
        :param peer_address: where the other members reach it.
        :param client_address: where clients reach it; by default the address that the node advertises.
        :param voter: promote it to voter as soon as it has caught up, and wait for that.
        :param auto_promote: the same, without waiting.
        :param wait: for a learner: whether to wait until it has caught up.
        :raises MembershipRefused: for a reason that :doc:`/reference/http-api` explains.
        """
        body: dict[str, Any] = {"name" if isinstance(node_id, str) else "id": node_id}
        body |= {"peer_address": peer_address, "client_address": client_address}
        body |= {"role": "voter"} if voter else {"auto_promote": auto_promote, "wait": wait}
        return await self._post("/v1/members", body, timeout, _MEMBERSHIP)

    async def promote_member(self, node_id: int, *, timeout: float | None = None) -> MembershipStatus:
        """Promote a learner to voter once it has caught up."""
        return await self._post(f"/v1/members/{node_id}/promote", {}, timeout, _MEMBERSHIP)

    async def move_member(
        self,
        node_id: int,
        peer_address: str,
        client_address: str = "",
        *,
        force: bool = False,
        timeout: float | None = None,
    ) -> MembershipStatus:
        """Change the address of a member.

        :param force: whether to change the address before the member has moved.
        """
        body = {"peer_address": peer_address, "client_address": client_address}
        options = {"force": "yes" if force else None}
        return await self._post(
            f"/v1/members/{node_id}/address", body, timeout, _MEMBERSHIP, method="PUT", options=options
        )

    async def replace_member(
        self, node_id: int, peer_address: str = "", *, timeout: float | None = None
    ) -> MembershipStatus:
        """Give a new id to a member that has lost its data.

        The member then receives the data from the others and becomes a voter again. To wait for that, call
        :meth:`promote_member` with the new id.

        :param peer_address: where it runs now, if that is not its address in the cluster.
        """
        return await self._post(f"/v1/members/{node_id}/replace", {"peer_address": peer_address}, timeout, _MEMBERSHIP)

    async def remove_member(
        self, node_id: int, *, retain: bool = False, force: bool = False, timeout: float | None = None
    ) -> MembershipStatus:
        """Remove a member permanently.

        :param retain: whether it stays as a learner.
        :param force: whether to remove it even if no majority of the remaining voters can be reached.
        """
        options = {"retain": "yes" if retain else None, "force": "yes" if force else None}
        return await self._post(f"/v1/members/{node_id}", None, timeout, _MEMBERSHIP, method="DELETE", options=options)

    async def transfer(self, target: int | None = None, *, timeout: float | None = None) -> int:
        """Transfer leadership to a voter, by default the most up-to-date one; return the new leader's id."""
        body = {} if target is None else {"target": target}
        return await self._post("/v1/transfer", body, timeout, json_field("leader_id", int))

    async def snapshot(self, node_id: int | None = None, *, timeout: float | None = None) -> LogPosition:
        """Make one member take a snapshot, and return its position. Use :meth:`at` to choose the member.

        :param node_id: the id of the expected member. Any other member refuses with the reason ``target_mismatch``.
        """
        body = json.dumps({} if node_id is None else {"id": node_id}).encode()
        request = Request("POST", "/v1/snapshot", body, JSON, is_long=True)
        return await self.send(request, timeout, Retry.NEVER, json_field("snapshot", LogPosition))

    async def create_cluster(self, *, timeout: float | None = None) -> str:
        """Create the cluster for which the nodes wait, as ``zconsensus bootstrap`` does; return its id.

        See :meth:`ConsensusNode.create_cluster <zlayer_consensus.node.ConsensusNode.create_cluster>`.
        """
        request = Request("POST", "/v1/bootstrap", b"{}", JSON, is_long=True, needs_cluster=False)
        return await self.send(request, timeout, Retry.UNLESS_DONE, json_field("cluster_id", str))

    async def check_writes(self, *, timeout: float | None = None) -> int:
        """Verify that writes through one member work, by committing a no-op entry; return its index.

        Use :meth:`at` to choose the member. See :meth:`ConsensusNode.check_writes
        <zlayer_consensus.node.ConsensusNode.check_writes>`.
        """
        request = Request("POST", "/v1/check", b"{}", JSON, waits=True)
        return await self.send(request, timeout, Retry.NEVER, json_field("index", int))

    async def backup(
        self, on_chunk: Callable[[bytes], object], *, stale: bool = False, timeout: float | None = None
    ) -> int:
        """Save the state of the cluster, with every write that was acknowledged before.

        :param on_chunk: called with each chunk of the file that :doc:`/howto/backup` describes.
        :param stale: save the state of the member instead, which needs no leader.
        :param timeout: seconds without data after which the backup fails.
        :return: the log index of the state.
        :raises PeerUnreachable: if the file ends too early.
        """
        target = "/v1/backup" + _query(consistency="stale" if stale else None)
        request = Request("GET", target, is_long=True, required_header=_INDEX_HEADER)
        return await self.send(request, timeout, Retry.NEVER, _index_of, on_chunk)

    # Requests

    def limit(self, timeout: float | None) -> float:
        """Check the caller's thread and its timeout, and return the timeout of its call."""
        self.check()
        check_timeout(timeout)
        return self.timeout if timeout is None else timeout

    async def send(
        self,
        request: Request,
        timeout: float | None,
        retry: Retry,
        parse: Parse[_T],
        on_chunk: Callable[[bytes], object] | None = None,
    ) -> _T:
        """See :meth:`Members.send`."""
        return await self.connection.send(request, self.limit(timeout), retry, parse, on_chunk)

    async def _post(
        self,
        path: str,
        value: Any,
        timeout: float | None,
        parse: Parse[_T],
        *,
        method: str = "POST",
        options: Mapping[str, str | None] | None = None,
    ) -> _T:
        """Send an administrative request, for which the node may use the whole timeout."""
        body = b"" if value is None else json.dumps(value).encode()
        request = Request(method, path + _query(**(options or {})), body, JSON, waits=True, is_long=True)
        return await self.send(request, timeout, Retry.UNLESS_DONE, parse)


def _query(**options: str | bytes | int | None) -> str:
    """Return the query with those options that are not None."""
    given = {name: value for name, value in options.items() if value is not None}
    return "?" + urlencode(given) if given else ""


def _index_of(backup: Response) -> int:
    return int(backup.header(_INDEX_HEADER))
