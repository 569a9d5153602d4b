"""The calls for status and administration, for any driver. The public clients have them under the same names."""

from __future__ import annotations

import json
import math
from collections.abc import Callable, Mapping
from copy import copy
from typing import Any, Final, TypeVar
from urllib.parse import urlencode

from .._calls import synchronization
from .._calls.members import check_member, check_role
from .._calls.retries import is_temporary, retry_delays
from .._calls.timeouts import check_timeout
from .._util.functions import checked_consumer
from ..errors import ConsensusError, DeadlineExceeded
from ..status import ClusterStatus, LogPosition, MembershipStatus, Status
from ._caller import Caller
from ._drivers._driver import JSON, LONGEST_WAIT, Driver, Request
from ._drivers._progress import ASK_FOR_PROGRESS
from ._drivers._responses import Parse, Response, json_as, json_field
from ._members import STATUS, Members, Retry
from ._settings import KnownCluster

_T = TypeVar("_T")
_MEMBERSHIP: Final = json_as(MembershipStatus)
_INDEX_HEADER: Final = b"x-zlayer-index"


class ClusterCalls:
    """One client's calls for status and administration, which work with any application.

    :param timeout: the default timeout of each call, in seconds.
    :param check: raises ``RuntimeError`` if the caller's thread may not use the driver.
    """

    def __init__(self, connection: Members, timeout: float, check: Callable[[], None]) -> None:
        check_timeout(timeout)
        self.connection = connection
        self.timeout = timeout
        self.check = check
        self.on_progress: Callable[[str], object] = lambda _line: None
        """Called with each line of progress of a snapshot for which a call waits."""

    @classmethod
    def connect(cls, driver: Driver, known: KnownCluster, timeout: float, check: Callable[[], None]) -> ClusterCalls:
        """Return the calls of a new client, without sending anything."""
        return cls(Members(Caller(driver, known.settings.token, known), known), timeout, check)

    def at(self, address: str) -> ClusterCalls:
        """Return calls that only ask one member, over the same connections."""
        calls = copy(self)
        calls.connection = self.connection.only(address)
        return calls

    async def close(self) -> None:
        """End all calls and watches, and close all connections.

        Calls in progress and later ones fail with :exc:`~zlayer_consensus.errors.ClientClosed`. A command that was sent
        already fails with :exc:`~zlayer_consensus.errors.OutcomeUnknown`.
        """
        self.check()
        await self.connection.caller.driver.close()

    async def status(self, *, timeout: float | None = None) -> Status:
        """Return the status of one member. :meth:`at` chooses which.

        :param timeout: seconds; by default the client's ``timeout``.
        :raises ClusterUnreachable: if no member responds.
        """
        return await self.send(STATUS, timeout, Retry.NEVER, json_as(Status))

    async def cluster(self, *, timeout: float | None = None) -> ClusterStatus:
        """Return the status of all members, as collected by one of them.

        :param timeout: seconds; by default the client's ``timeout``.
        :raises ClusterUnreachable: if no member responds.
        """
        return await self.send(Request("GET", "/v1/cluster"), timeout, Retry.ALWAYS, json_as(ClusterStatus))

    # The calls for members. ``MemberCalls`` has their defaults, and says what they promise.

    async def members(self, *, timeout: float | None) -> MembershipStatus:
        """Return the members of the cluster."""
        return await self.send(Request("GET", "/v1/members"), timeout, Retry.ALWAYS, _MEMBERSHIP)

    async def add_member(
        self, member: int | str, peer_address: str, client_address: str, *, role: str, wait: bool, timeout: float | None
    ) -> MembershipStatus:
        """Add a node."""
        check_member(member, is_new=True)
        check_role(role)
        identifier = "name" if isinstance(member, str) else "id"
        body = {
            identifier: member,
            "peer_address": peer_address,
            "client_address": client_address,
            "role": role,
            "wait": wait,
        }
        return await self._post("/v1/members", body, timeout, _MEMBERSHIP, catches_up=wait)

    async def promote_member(self, member: int | str, *, timeout: float | None) -> MembershipStatus:
        """Give a learner a vote."""
        return await self._post(f"{_path(member)}/promote", {}, timeout, _MEMBERSHIP, catches_up=True)

    async def move_member(
        self, member: int | str, peer_address: str, client_address: str, *, force: bool, timeout: float | None
    ) -> MembershipStatus:
        """Change the addresses of a member."""
        body = {"peer_address": peer_address, "client_address": client_address}
        options = {"force": "yes" if force else None}
        return await self._post(f"{_path(member)}/address", body, timeout, _MEMBERSHIP, method="PUT", options=options)

    async def replace_member(self, member: int | str, peer_address: str, *, timeout: float | None) -> MembershipStatus:
        """Give a new id to a member that has lost its data."""
        return await self._post(f"{_path(member)}/replace", {"peer_address": peer_address}, timeout, _MEMBERSHIP)

    async def remove_member(
        self, member: int | str, *, retain: bool, force: bool, timeout: float | None
    ) -> MembershipStatus:
        """Remove a member, or its vote."""
        options = {"retain": "yes" if retain else None, "force": "yes" if force else None}
        return await self._post(_path(member), None, timeout, _MEMBERSHIP, method="DELETE", options=options)

    async def transfer_leadership(self, member: int | str | None, *, timeout: float | None) -> int:
        """Transfer leadership; return the new leader's id."""
        if member is not None:
            check_member(member)
        body = {} if member is None else {"target": member}
        return await self._post("/v1/transfer", body, timeout, json_field("leader_id", int))

    async def wait_for_leader(self, *, timeout: float | None) -> int:
        """Ask one member after another until one knows a leader; return its id."""
        self.check()
        check_timeout(timeout, is_wait=True)
        driver = self.connection.caller.driver
        delays = retry_delays()
        end = math.inf if timeout is None else driver.seconds() + timeout

        while True:
            seconds = self.timeout
            if timeout:
                seconds = min(seconds, end - driver.seconds())

            failure = None
            try:
                status = await self.connection.send(STATUS, seconds, Retry.NEVER, json_as(Status))
            except ConsensusError as error:
                if not is_temporary(error):
                    raise
                failure = error
            else:
                if status.leader_id is not None:
                    return status.leader_id
                self.connection.try_another()  # this one may be cut off

            await synchronization.wait(driver, min(next(delays), end - driver.seconds()), driver.closed)
            if driver.seconds() >= end:
                raise DeadlineExceeded("waiting for a leader", timeout or 0) from failure

    async def snapshot(self, node_id: int | None = None, *, timeout: float | None = None) -> LogPosition:
        """Make one member take a snapshot; return its position. With ``node_id``, any other member refuses."""
        body = json.dumps({} if node_id is None else {"id": node_id}).encode()
        request = self._with_progress(Request("POST", "/v1/snapshot", body, JSON, is_long=True), timeout)
        return await self.send(request, timeout, Retry.NEVER, json_field("snapshot", LogPosition))

    # Other administration

    async def create_cluster(self, *, timeout: float | None = None) -> str:
        """Create the cluster for which the nodes wait, as ``zconsensus bootstrap`` does; return its id.

        See :meth:`ConsensusNode.create_cluster <zlayer_consensus.node.ConsensusNode.create_cluster>`.

        :param timeout: seconds; by default the client's ``timeout``.
        :raises MembershipRefused: if a member belongs to a cluster, does not wait, or disagrees.
        """
        request = Request("POST", "/v1/bootstrap", b"{}", JSON, is_long=True, needs_cluster=False)
        return await self.send(request, timeout, Retry.UNLESS_DONE, json_field("cluster_id", str))

    async def check_writes(self, *, timeout: float | None = None) -> int:
        """Verify that writes through one member work, by committing a no-op entry; return its index.

        Use :meth:`at` to choose the member. See :meth:`ConsensusNode.check_writes
        <zlayer_consensus.node.ConsensusNode.check_writes>`.

        :param timeout: seconds; by default the client's ``timeout``.
        :raises OutcomeUnknown: if the entry was not committed in time.
        """
        request = Request("POST", "/v1/check", b"{}", JSON, waits=True)
        return await self.send(request, timeout, Retry.NEVER, json_field("index", int))

    async def backup(
        self, on_chunk: Callable[[bytes], object], *, stale: bool = False, timeout: float | None = None
    ) -> int:
        """Save the state of the cluster, with every write that was acknowledged before.

        :param on_chunk: called with each chunk of the file that :doc:`/production/backup` describes. It cannot be a
            coroutine function.
        :param stale: save the state of the member instead, which needs no leader.
        :param timeout: seconds without a chunk after which the backup fails; the member's snapshot has to be complete
            by then. By default, the call waits until the snapshot or the download has made no progress for 300 seconds.
        :return: the log index of the state.
        :raises PeerUnreachable: if the file ends too early.
        """
        on_chunk = checked_consumer(on_chunk)
        target = "/v1/backup" + _query(stale="yes" if stale else None)
        request = Request("GET", target, is_long=True, required_header=_INDEX_HEADER)
        return await self.send(self._with_progress(request, timeout), timeout, Retry.NEVER, _index_of, on_chunk)

    # Requests

    def _long_timeout(self, timeout: float | None) -> float:
        """Return the ``long_timeout`` of a request whose time grows with the data."""
        if timeout is not None:
            return 0.0
        return max(LONGEST_WAIT, self.timeout)

    def _with_progress(self, request: Request, timeout: float | None) -> Request:
        """Return a request that waits for a snapshot, and asks the member to report its progress."""
        headers = {**request.headers, **ASK_FOR_PROGRESS}
        return request._replace(headers=headers, long_timeout=self._long_timeout(timeout), on_progress=self.on_progress)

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
        catches_up: bool = False,
    ) -> _T:
        """Send an administrative request, for which the node may use the whole timeout.

        :param catches_up: whether the node waits until a member has caught up.
        """
        body = b"" if value is None else json.dumps(value).encode()
        target = path + _query(**(options or {}))
        request = Request(method, target, body, JSON, waits=True, is_long=True)
        if catches_up:
            request = request._replace(long_timeout=self._long_timeout(timeout))
        return await self.send(request, timeout, Retry.UNLESS_DONE, parse)


def _path(member: int | str) -> str:
    check_member(member)
    return f"/v1/members/{member}"


def _query(**options: str | bytes | int | None) -> str:
    """Return the query with those options that are not None."""
    given = {name: value for name, value in options.items() if value is not None}
    return "?" + urlencode(given) if given else ""


def _index_of(backup: Response) -> int:
    return int(backup.header(_INDEX_HEADER) or json.loads(backup.body)["index"])
