"""What every Twisted client of a cluster has: its connections, and the calls for status and administration."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from copy import copy
from typing import TYPE_CHECKING, Any, Self

from twisted.internet.defer import Deferred
from twisted.internet.interfaces import IReactorTime
from twisted.web.iweb import IAgent

from .._calls.members import MemberCalls
from .._util.clock import monotonic
from .._util.deferreds import for_caller
from ..status import LogPosition
from ._cluster_calls import ClusterCalls
from ._drivers._deferreds import ReactorThread, deferred_method
from ._drivers._treq import TreqDriver
from ._settings import KnownCluster, complete_settings

if TYPE_CHECKING:
    from ..tls import ClientTls


class ClusterClient(MemberCalls):
    """Asks a cluster for its status, and administers it, whichever application it runs.

    It also has the methods of :class:`~zlayer_consensus.MemberCalls`.

    The client finds and follows the leader, and fails over to another member when one fails. A call from another
    thread than the reactor's, or from an asyncio task, fails with ``RuntimeError`` and does nothing.

    A single call is sent at once, and calls that wait meanwhile share a request. Each has its own result, error and
    timeout. Calls that overlap in time have no order.

    A call's timeout limits all its attempts together:

    - If a member is silent for 3 seconds, the client tries another one, and doubles that time for each attempt. A
      member that is running a query does not count as silent. If the timeout passes while a member waits for the
      cluster, as one does that is cut off, the next call starts at another member.
    - An overloaded leader refuses a command that it could not complete within the time of the attempt. The client then
      doubles that time, up to half of the remaining timeout.
    - A response that is not from a node, such as a proxy's page, counts as lost. So does one of more than 64 MiB,
      except for a backup, which arrives in parts.
    - The client opens a session before its first command, and another one when that has expired. While the disks are
      full, it cannot open one. The cluster still accepts deletions, but one whose response is lost then ends with
      ``OutcomeUnknown``. So does every administrative operation, such as ``add_member``, because it has no session.

    Errors are those of :doc:`/reference/errors`, with the text and attributes that the node gave them. A request that a
    node refuses for another reason fails with :exc:`~zlayer_consensus.errors.RequestRefused`. If no member responds,
    the error is :exc:`~zlayer_consensus.errors.ClusterUnreachable`. If all ``addresses`` lead to another cluster, it
    is :exc:`~zlayer_consensus.errors.WrongCluster`.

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
        that returns it, which is called for each request. Without ``tls``, it goes only to loopback addresses, unless
        one of ``addresses`` is an ``http://`` URL of another machine.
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
        known = KnownCluster(complete_settings(addresses, discover, cluster_id, tls, token))
        driver = TreqDriver(reactor, self.clock, known.settings.tls, agent)
        self._cluster = ClusterCalls.connect(driver, known, timeout, ReactorThread(reactor).check)

    @property
    def cluster_id(self) -> str:
        """The id of the cluster that this client uses; empty until a member has responded."""
        return self._cluster.connection.caller.cluster.id

    def at(self, address: str) -> Self:
        """Return a client that only asks the member at ``address``.

        Both clients share their connections and their cluster id, and closing one closes the other.
        """
        client = copy(self)
        client._cluster = self._cluster.at(address)
        return client

    def snapshot(self, node_id: int | None = None, *, timeout: float | None = None) -> Deferred[LogPosition]:
        """Make one member take a snapshot, and return its position. Use :meth:`at` to choose the member.

        :param node_id: the id of the expected member. Any other member refuses with the reason ``target_mismatch``.
        :param timeout: seconds. By default, it waits until the snapshot has made no progress for 300 seconds.
        :raises SnapshotFailed: if the application cannot save its state.
        :raises StorageFull: if there is no space for it.
        """
        return self._administer("snapshot", node_id, timeout=timeout)

    @for_caller
    def _administer(self, name: str, /, *args: Any, **kwargs: Any) -> Deferred[Any]:
        return Deferred.fromCoroutine(getattr(self._cluster, name)(*args, **kwargs))

    close = deferred_method(ClusterCalls.close, "_cluster")
    status = deferred_method(ClusterCalls.status, "_cluster")
    cluster = deferred_method(ClusterCalls.cluster, "_cluster")
    create_cluster = deferred_method(ClusterCalls.create_cluster, "_cluster")
    check_writes = deferred_method(ClusterCalls.check_writes, "_cluster")
    backup = deferred_method(ClusterCalls.backup, "_cluster")
