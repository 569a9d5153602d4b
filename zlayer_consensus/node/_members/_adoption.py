"""Takes a cluster that was found or agreed on as this node's own. ``_bootstrap`` describes how it comes to that."""

from __future__ import annotations

from dataclasses import replace

from twisted.internet.defer import Deferred, DeferredLock, succeed
from twisted.python.failure import Failure

from ...errors import (
    BootstrapMismatch,
    ClusterTooOld,
    NodeRemoved,
)
from ...network import IdentifyReply
from ...raft import NO_LOG, Member, Membership, RaftCore, default_name
from ...storage import ILogStore
from .._application._initial_members import (
    cluster_id_of,
    decode_members,
)
from .._base._context import NodeContext, Part
from .._base._local_member import Outside
from .._base._observers import Observers
from .._driver import Driver


class NeedsNewId(Exception):
    """This node's data directory is empty, but its id has been used with another one (H-29, J-11).

    :param outside: why it is no member, and what the operator can do.
    :param others: the peer addresses of the cluster's members.
    """

    def __init__(self, outside: Outside, others: list[str]) -> None:
        super().__init__(outside.reason)
        self.outside = outside
        self.others = others


class Adoption(Part):
    """Checks that this node fits a cluster, records that it belongs to it, and writes the first entry of a new one."""

    def __init__(
        self, node: NodeContext, core: RaftCore, driver: Driver, log_store: ILogStore, observers: Observers
    ) -> None:
        super().__init__(node)
        self._core = core
        self._driver = driver
        self._log_store = log_store
        self._observers = observers
        self._adopting = DeferredLock()

    def adopt(self, cluster_id: bytes, origin: bytes, name: str, node_id: int = 0) -> Deferred[None]:
        """Record durably that this node belongs to a cluster, under this name. A failure stops the node.

        Only the first call has an effect: a leader's message may arrive just as this node finds the cluster itself.

        :param origin: the encoded list of the cluster's initial members; empty if this node joins.
        :param node_id: the id that the cluster has given to this node, if it is another one.
        """
        return self._adopting.run(self._adopt, cluster_id, origin, name, node_id)

    def _adopt(self, cluster_id: bytes, origin: bytes, name: str, node_id: int) -> Deferred[None]:
        if self._me.identity.cluster_id:
            return succeed(None)
        mine = replace(
            self._me.identity, node_id=node_id or self._me.node_id, cluster_id=cluster_id, origin=origin, name=name
        )

        def adopted(_: None) -> None:
            self._me.update(mine)
            if mine.node_id != self._core.node_id:
                self._driver.rename(mine.node_id)
            self._log.info("node {node} belongs to cluster {cluster}", node=mine.node_id, cluster=cluster_id.hex())

        def failed(failure: Failure) -> Failure:
            self._lifecycle.fail_with(failure)
            return failure

        done: Deferred[None] = Deferred()  # a caller that cancels must not make the write look like a failure
        _ = self._log_store.adopt(mine).addCallbacks(adopted, failed).chainDeferred(done)
        return done

    def configuration_in(self, reply: IdentifyReply, name: str) -> tuple[Membership, Member | None]:
        """Decode the configuration in a reply; return it, and this node's entry if there is one.

        The node's entry is found by its incarnation, and not by its id. If the node has lost its data, and the cluster
        has accepted its new data directory, the entry has another id than the node's configuration.

        :param name: this node's name.
        :raises NeedsNewId: if this node has no data, and a member has its name, or a former member had its id.
        :raises NodeRemoved: if its id was removed after this node had found the cluster.
        :raises BootstrapMismatch: if the id belongs to another member.
        :raises WrongApplication, ClusterTooOld: if this node does not fit the cluster.
        """
        try:
            membership = Membership.decode(reply.membership)
        except ValueError as error:
            raise BootstrapMismatch(
                f"node {reply.node_id} sent a configuration that cannot be read: {error}"
            ) from error
        self._node.declaration.check_newest(membership)
        if reply.levels.is_outdated:
            raise ClusterTooOld(
                f"node {reply.node_id} runs a version that has only toolkit level {reply.levels.toolkit}"
            )

        node_id = self._me.node_id
        members = membership.members
        for member in members.values():
            if member.incarnation == self._me.identity.incarnation:
                return membership, member

        # No member has this node's data directory. Find out whether the cluster knows the node with another one.
        same_id = members.get(node_id)
        known = next((member for member in members.values() if member.name == name), None)
        if known is None and same_id is not None and same_id.name == default_name(node_id):
            known = same_id  # it was given its name after the cluster began
        others = [member.peer_address for member in members.values() if member is not known]
        if known is not None:
            raise NeedsNewId(self._explain_lost_data(reply.cluster_id, known), others)

        if same_id is not None:
            raise BootstrapMismatch(f"the id {node_id} belongs to {same_id.name}; give this node, {name}, another one")
        if node_id not in membership.tombstones:
            return membership, None
        if self._me.identity.cluster_id:
            raise NodeRemoved(node_id)
        reason = f"node {node_id} was removed from the cluster, and it waits to be added under a new id"
        raise NeedsNewId(Outside(reason, f"zconsensus member add {name} {self._me.address}"), others)

    def _explain_lost_data(self, cluster_id: bytes, member: Member) -> Outside:
        """Return the explanation for a node that the cluster knows as ``member``, but whose data directory is empty."""
        moved = "" if self._me.address == member.peer_address else f" {self._me.address}"
        return Outside(
            f"its data directory is empty, but cluster {cluster_id.hex()} knows it as node {member.node_id} "
            f"({member.name}), with data",
            f"correct data_dir if {self._log_store.location} is not its data directory, or mount its volume, and "
            f"restart it; only if the data is lost: zconsensus member replace {member.node_id}{moved}",
            has_lost_data=True,
        )

    async def enter(self, reply: IdentifyReply, membership: Membership, own: Member) -> None:
        """Join the cluster of the replying node, whose configuration has this node as the member ``own``."""
        if self._me.awaited_members and is_initial(membership, reply, self._me.awaited_members):
            # Write the first entry here, too, so that this node can be elected if the replying node fails now.
            await self.start_awaited(membership)
        else:
            await self.adopt(reply.cluster_id, b"", own.name, own.node_id)

    async def start_awaited(self, initial: Membership) -> None:
        """Write the first entry of the cluster for which this node waits, unless that is under way or too late."""
        me = self._me
        if not (me.initial_members or me.identity.cluster_id):
            me.initial_members = me.awaited_members  # while this is set, the node follows no leader
            try:
                await self.start(initial, me.awaited_members, me.name)
            finally:
                me.initial_members = b""

    async def start(self, found: Membership | IdentifyReply, listed: bytes, name: str) -> None:
        """Adopt the cluster durably, then write its first entry: the initial configuration.

        :param found: the initial configuration, or the reply of a member whose cluster is already past that. In the
            second case, this node writes no entry.
        """
        if isinstance(found, IdentifyReply):
            _, own = self.configuration_in(found, name)
            assert own is not None
            if own.node_id == self._me.node_id:
                origin = found.members or listed
            else:
                origin = b""  # under its new id, this node is not an initial member
            await self._adopt_or_refuse(found.cluster_id, origin, own.name, own.node_id)
            return  # the leader sends the log

        self._node.declaration.check_cluster(found)  # another member may have written it
        cluster_name, _ = decode_members(listed)
        await self._adopt_or_refuse(cluster_id_of(cluster_name, found), listed, name)

        # If the identity has no origin, a leader's message has made this node adopt the cluster first. That leader
        # sends the log.
        is_blank = self._core.last == NO_LOG and not self._core.membership.members
        if self._me.identity.origin and is_blank:
            self._driver.bootstrap(found)
            await self._observers.until(lambda metrics: metrics.durable > 0)

    async def _adopt_or_refuse(self, cluster_id: bytes, listed: bytes, name: str, node_id: int = 0) -> None:
        """Adopt a cluster, and raise ``BootstrapMismatch`` if this node has already adopted another one."""
        await self.adopt(cluster_id, listed, name, node_id)
        identity = self._me.identity
        if identity.cluster_id != cluster_id:
            raise BootstrapMismatch(
                f"this node began to bootstrap cluster {identity.cluster_id.hex()}, but its members now make up "
                f"cluster {cluster_id.hex()}: the data directory of one of them was replaced since, or the "
                "application has changed"
            )


def is_initial(membership: Membership, reply: IdentifyReply, listed: bytes) -> bool:
    """Return whether the configuration in a reply is the first one of a cluster with this list of members."""
    if reply.members != listed:
        return False
    cluster_name, _ = decode_members(listed)
    return cluster_id_of(cluster_name, membership) == reply.cluster_id
