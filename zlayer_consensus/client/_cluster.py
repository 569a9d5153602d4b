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

    It also has the methods of :class:`~zlayer_consensus.MemberCalls`. A call from another thread than the reactor's, or
    from an asyncio task, fails with ``RuntimeError`` and does nothing. The following sections apply to every client,
    with or without Twisted.

    .. _how-clients-work:

    .. rubric:: Failover and retries

    The client finds the leader, and follows it. If a member fails or is silent, or during an election, the client
    repeats the request. The cluster applies a command only once, however often the client sends it, because the client
    has a :ref:`session <sessions>`. A call's timeout limits all its attempts together:

    - If a member is silent for 3 seconds, the client tries another member, and doubles this time for each attempt. A
      member that is running a query does not count as silent. If the timeout passes while a member waits for the
      cluster, for example because the member is cut off, the next call starts at another member.
    - An overloaded leader refuses a command that it could not complete within the time of the attempt. The client then
      doubles the time of the attempt, up to half of the remaining timeout. So a command with a long timeout can wait in
      the leader's queue, but the client takes longer to notice a leader that hangs.
    - A response that is not from a node, such as a proxy's page, counts as lost. A response of more than 64 MiB counts
      as lost, too, except for a backup, which arrives in parts.
    - The client opens a session before its first command, and a new session when the old one has expired. While the
      disks are full, the client cannot open a session. The cluster still accepts deletions, but a deletion whose
      response is lost then ends with ``OutcomeUnknown``. An administrative operation, such as ``add_member``, never has
      a session, so it always ends with ``OutcomeUnknown`` if its response is lost.

    .. _calls-batching:

    .. rubric:: Many calls at a time

    The client sends a single call at once. Calls that are made while this request is in progress go together into the
    next request, after 5 ms at the latest. Threads share requests if more than four of them call at a time, and their
    calls then wait for up to 20 ms.

    A shared request is not a transaction. Each call has its own result, error and timeout, and does not wait for the
    results of the other calls. Cancelling a call, or interrupting it with Ctrl-C, affects no other call. Calls that
    overlap in time have no order.

    .. _client-connections:

    .. rubric:: Connections

    A client makes at most 256 calls at a time, so that it stays well below the usual limit of 1024 open files. Further
    calls wait, until their timeout at most.

    An address that a member advertises may lead to another cluster from the client's machine. For example,
    ``127.0.0.1:8001`` is not the same host at both ends of a tunnel. The client therefore sends the cluster's id with
    every request, and the nodes of other clusters refuse the request (:ref:`which-cluster`).

    .. rubric:: Errors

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
