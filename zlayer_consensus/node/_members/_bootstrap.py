"""How a node gets into a cluster: it bootstraps a new one together with others, or joins an existing one.

A node writes the initial configuration only after every listed member has replied with its incarnation, the same list,
and either the same configuration, or an empty log and the same release. The cluster id is derived from that
configuration. So all members compute the same id, and a member whose disk was replaced computes another.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import replace

from twisted.internet.defer import Deferred
from twisted.python.failure import Failure

from ..._util.backoff import backoff
from ...errors import (
    BootstrapMismatch,
    ClusterMismatch,
    ConsensusError,
    MembershipRefused,
    NodeRemoved,
    NodeStopped,
    Overloaded,
    PeerRefused,
    PeerUnreachable,
)
from ...network import IdentifyReply
from ...raft import NO_LOG, AddLearner, Member, Membership, RaftCore, default_name, schema_id
from ...storage import ILogStore
from .._context import NodeContext, Part
from .._driver import Driver
from .._initial_members import InitialMember, cluster_id_of, decode_members, encode_members
from .._log_limit import LogLimit
from .._observers import Observers
from .._problems import RELEASE_DIFFERS, Found
from .._upgrades import ApplicationVersion
from ._address_book import AddressBook


class _DataLost(Exception):
    """This node's data directory is empty, but its cluster knows it with another one (H-29, J-11).

    :param member: the node's entry in the cluster's configuration.
    :param others: the peer addresses of all other members.
    :param address: the node's own peer address.
    :param place: where its log is.
    """

    def __init__(self, cluster_id: bytes, member: Member, others: list[str], address: str, place: str) -> None:
        super().__init__(cluster_id, member, others, address, place)
        self.member = member
        self.others = others
        self.text = (
            f"its data directory is empty, but cluster {cluster_id.hex()} knows it as node {member.node_id} "
            f"({member.name}), with data"
        )
        moved = "" if address == member.peer_address else f" {address}"
        self.remedy = (
            f"correct data_dir if {place} is not its data directory, or mount its volume, and restart it; only if the "
            f"data is lost: zconsensus member replace {member.node_id}{moved}"
        )


_RETRY_FROM = 0.1
_RETRY_TO = 1.0
_FIRST_LOG_AFTER = 3.0
"""Seconds before the first log line about a wait: members that start together need a moment."""


class Bootstrap(Part):
    """Makes this node a member of its cluster."""

    def __init__(
        self,
        node: NodeContext,
        core: RaftCore,
        driver: Driver,
        log_store: ILogStore,
        book: AddressBook,
        observers: Observers,
    ) -> None:
        super().__init__(node)
        self._core = core
        self._driver = driver
        self._log_store = log_store
        self._book = book
        self._observers = observers

    def adopt(self, cluster_id: bytes, origin: bytes, name: str, node_id: int = 0) -> Deferred[None]:
        """Record durably that this node belongs to a cluster, under this name. A failure stops the node.

        :param origin: the encoded list of the cluster's initial members; empty if this node joins.
        :param node_id: the id that the cluster has given to this node, if it is another one.
        """
        mine = replace(
            self._me.identity, node_id=node_id or self._me.node_id, cluster_id=cluster_id, origin=origin, name=name
        )

        def adopted(_: None) -> None:
            self._me.update(mine)
            if mine.node_id != self._core.node_id:
                self._core.rename(mine.node_id)
            self._log.info("node {node} belongs to cluster {cluster}", node=mine.node_id, cluster=cluster_id.hex())

        def failed(failure: Failure) -> Failure:
            self._lifecycle.fail_with(failure)
            return failure

        done: Deferred[None] = Deferred()  # a caller that cancels must not make the write look like a failure
        _ = self._log_store.adopt(mine).addCallbacks(adopted, failed).chainDeferred(done)
        return done

    async def bootstrap(self, members: Sequence[InitialMember] | None) -> None:
        """See :meth:`ConsensusNode.bootstrap <zlayer_consensus.node.ConsensusNode.bootstrap>`."""
        self._lifecycle.check_running()
        hints = {member.name: member.peer_address for member in members or ()}
        if not self._me.identity.cluster_id:
            alone = InitialMember(self._me.node_id, self._me.address, self._me.client_address, self._me.name)
            chosen = [alone] if members is None else list(members)
            name = self._check_list(chosen)
            listed = encode_members(self._config.cluster_name, chosen)
            while self._me.initial_members == listed:  # another call has asked for the same
                await self._lifecycle.sleep(_RETRY_FROM)
            if self._me.initial_members:
                raise BootstrapMismatch("another bootstrap is under way on this node, with another list")
            if not self._me.identity.cluster_id:
                try:
                    await self._start_with(chosen, listed, name)
                except _DataLost as lost:
                    self._me.given_name = name
                    await self._come_back(lost, hints.values())
                self._book.take_hints(hints)  # the cluster may be old, and its members may have moved
                return
        self._book.take_hints(hints)
        await self._finish_interrupted()

    async def _start_with(self, members: list[InitialMember], listed: bytes, name: str) -> None:
        self._me.initial_members = listed
        try:
            found = await self._agree(members, listed)
            await self._start(found, listed, name)
        finally:
            self._me.initial_members = b""
            for member in members:
                self._problems.resolve(RELEASE_DIFFERS, str(member.node_id))

    async def _finish_interrupted(self) -> None:
        """Finish a bootstrap that a crash has interrupted before the first entry, with the stored list of members.

        A node without a stored list has joined, and receives its log from the leader.
        """
        while self._me.initial_members:
            await self._lifecycle.sleep(_RETRY_FROM)
        core, identity = self._core, self._me.identity
        if core.last == NO_LOG and core.snapshot is None and identity.origin:
            await self._start_with(decode_members(identity.origin)[1], identity.origin, identity.name)

    def _check_list(self, members: list[InitialMember]) -> str:
        """Refuse an invalid list of initial members; return this node's name in it."""
        own = next((m for m in members if m.node_id == self._me.node_id), None)
        if own is None:
            raise BootstrapMismatch(f"node {self._me.node_id} is not in the list of members")
        if own.peer_address != self._me.address:
            raise BootstrapMismatch(
                f"node {own.node_id} has the address {own.peer_address} in the list, but {self._me.address} here"
            )
        if self._me.given_name not in ("", own.name):
            raise BootstrapMismatch(
                f"node {own.node_id} is called {own.name} in the list, but {self._me.given_name} here"
            )
        if len({m.name for m in members}) < len(members):
            raise BootstrapMismatch("two members in the list have the same name")
        try:
            # The list must pass the checks of a configuration entry.
            probe = Membership()
            for m in members:
                probe = probe.after(AddLearner(Member(m.node_id, bytes(16), m.peer_address, m.client_address, m.name)))
        except MembershipRefused as error:
            raise BootstrapMismatch(error.detail) from error
        return own.name

    async def _agree(self, members: list[InitialMember], listed: bytes) -> Membership | IdentifyReply:
        """Ask until all members have responded; return the initial configuration, or a reply from a running cluster."""
        delays, release = backoff(_RETRY_FROM, _RETRY_TO), self._node.release
        log_limit = LogLimit(self._clock.seconds(), _FIRST_LOG_AFTER)
        while True:
            found = {self._me.node_id: self._me.identity.incarnation}
            missing = []
            for member in members:
                if member.node_id == self._me.node_id:
                    continue
                reply = await self._ask_anywhere(member, listed)
                if isinstance(reply, str):
                    self._problems.forget(RELEASE_DIFFERS, str(member.node_id))
                    missing.append(f"{_where(member)} {reply}")
                elif reply.cluster_id and reply.membership:
                    return self._existing(member, reply, members, listed)
                elif difference := _difference(reply, release):
                    text = f"cannot bootstrap the cluster: node {member.node_id} {difference}"
                    self._problems.report(Found(RELEASE_DIFFERS, text, str(member.node_id)))
                else:
                    self._problems.resolve(RELEASE_DIFFERS, str(member.node_id))
                    found[member.node_id] = reply.incarnation
            if len(found) == len(members):
                voters = [
                    Member(m.node_id, found[m.node_id], m.peer_address, m.client_address, m.name) for m in members
                ]
                return Membership.initial(voters, release.levels, release.schema)
            if missing:
                self._log_waiting(log_limit, "the other initial members", missing)
            await self._lifecycle.sleep(next(delays))

    def _log_waiting(self, log_limit: LogLimit, whom: str, reasons: Iterable[str]) -> None:
        """Log whom this node waits for, and why, once the wait is long enough."""
        now, reason = self._clock.seconds(), "; ".join(reasons)
        if log_limit.should_log(now, reason):
            self._log.warn(
                "node {node} has waited for {whom} for {seconds:.0f} s: {reason}",
                node=self._me.node_id,
                whom=whom,
                seconds=now - log_limit.since,
                reason=reason,
            )

    async def _ask_anywhere(self, member: InitialMember, listed: bytes) -> IdentifyReply | str:
        """Ask a member at its listed address, then at its other candidate addresses if it does not respond there."""
        others = self._book.candidates(member.name, member.peer_address)[1:]
        if not others:
            return await self._ask(member, listed)
        try:
            result = await self._ask(member, listed)
        except BootstrapMismatch as error:
            result = error.detail
        for address in others:
            if isinstance(result, str):
                with suppress(BootstrapMismatch):  # another node responds there
                    reply = await self._ask(replace(member, peer_address=address), listed)
                    result = result if isinstance(reply, str) else reply
        return result

    async def _ask(self, member: InitialMember, listed: bytes) -> IdentifyReply | str:
        """Return a member's reply, or the reason to ask again."""
        where = _where(member)
        try:
            reply = await self._book.identify(member.peer_address, 0, listed, member.name)
        except PeerUnreachable as error:
            return f"does not respond ({error.reason})"
        except (NodeStopped, Overloaded) as error:
            return f"is not ready to respond ({error})"
        except ClusterMismatch as error:
            raise BootstrapMismatch(f"{where} responds: {error.detail}") from error
        except PeerRefused as error:
            return f"refuses to respond ({error.detail})"
        # A member that has lost its data before has another id in its cluster, under the same name.
        if reply.node_id != member.node_id and not (reply.membership and reply.name == member.name):
            raise BootstrapMismatch(
                f"node {reply.node_id} responds at {member.peer_address}, not node {member.node_id}"
            )
        if not reply.members and not reply.membership:
            if reply.cluster_id:  # it has joined, and its log is empty
                return f"belongs to cluster {reply.cluster_id.hex()}, but does not know its members yet"
            return "runs, but has not been told to bootstrap the cluster"
        if reply.members != listed and not reply.membership:
            difference = _list_difference(reply.members, listed)
            raise BootstrapMismatch(f"{where} was given another list of members: {difference}")
        return reply

    def _existing(
        self, member: InitialMember, reply: IdentifyReply, members: list[InitialMember], listed: bytes
    ) -> Membership | IdentifyReply:
        """Return a running cluster's initial configuration, or else its reply; refuse a cluster without this node."""
        membership, own = self._configuration_in(reply, self._check_list(members))
        if own is None:
            raise BootstrapMismatch(
                f"node {member.node_id} at {member.peer_address} belongs to cluster {reply.cluster_id.hex()}, which "
                f"has no member {self._me.node_id}"
                ": start this node with 'join' instead of a list of members, and add it at a member of that cluster"
            )
        is_first = cluster_id_of(decode_members(listed)[0], membership) == reply.cluster_id
        return membership if is_first and reply.members == listed else reply

    def _configuration_in(self, reply: IdentifyReply, name: str) -> tuple[Membership, Member | None]:
        """Decode the configuration in a reply; return it, and this node's entry if there is one.

        The incarnation decides: a cluster that has replaced this node's lost data directory has given it another id.

        :param name: this node's name.
        :raises NodeRemoved: if the configuration has this node's id among its tombstones.
        :raises BootstrapMismatch: if the id belongs to another member.
        :raises WrongApplication, ClusterTooOld: if this node cannot apply the cluster's commands.
        """
        try:
            membership = Membership.decode(reply.membership)
        except ValueError as error:
            raise BootstrapMismatch(
                f"node {reply.node_id} sent a configuration that cannot be read: {error}"
            ) from error
        self._node.release.check_name(membership)
        node_id, members = self._me.node_id, membership.members
        for member in members.values():
            if member.incarnation == self._me.identity.incarnation:
                return membership, member
        same_id = members.get(node_id)
        known = next((member for member in members.values() if member.name == name), None)
        if known is None and same_id is not None and same_id.name == default_name(node_id):
            known = same_id  # it was given its name after the cluster began
        if known is not None:
            others = [member.peer_address for member in members.values() if member is not known]
            raise _DataLost(reply.cluster_id, known, others, self._me.address, self._log_store.location)
        if same_id is not None:
            raise BootstrapMismatch(f"the id {node_id} belongs to {same_id.name}; give this node, {name}, another one")
        if node_id in membership.tombstones:
            raise NodeRemoved(node_id)
        return membership, None

    async def _come_back(self, lost: _DataLost, addresses: Iterable[str]) -> None:
        """Wait until the cluster has replaced this node's lost data directory: then the node has another id there.

        It neither votes nor begins a log under its old id, whose promises it has forgotten (H-29). Should the volume
        with its data be mounted late, the next start finds it.

        :param addresses: further peer addresses at which to ask.
        """
        where = [*addresses]
        while True:
            self._me.outside, self._me.remedy = lost.text, lost.remedy
            await self._lifecycle.sleep(_RETRY_TO)
            for address in dict.fromkeys([*lost.others, *where]):
                if address == self._me.address:
                    continue
                try:
                    reply = await self._book.identify(address)
                    known = reply.cluster_id and reply.membership
                    own = self._configuration_in(reply, self._me.name)[1] if known else None
                except _DataLost as error:
                    lost = error
                except (PeerUnreachable, PeerRefused, NodeStopped, Overloaded):
                    pass
                else:
                    if own is not None:
                        await self._belong_to(reply.cluster_id, b"", own.name, own.node_id)
                        self._me.outside = self._me.remedy = ""
                        return

    async def _start(self, found: Membership | IdentifyReply, listed: bytes, name: str) -> None:
        """Adopt the cluster durably, then write its first entry: the initial configuration."""
        if isinstance(found, IdentifyReply):
            _, own = self._configuration_in(found, name)
            assert own is not None
            origin = (found.members or listed) if own.node_id == self._me.node_id else b""
            await self._belong_to(found.cluster_id, origin, own.name, own.node_id)
            return  # the leader sends the log
        self._node.release.check_cluster(found)  # another member may have written it
        cluster_id = cluster_id_of(decode_members(listed)[0], found)
        await self._belong_to(cluster_id, listed, name)
        if self._core.last == NO_LOG and not self._core.membership.members:
            self._driver.bootstrap(found)
            await self._observers.until(lambda metrics: metrics.durable > 0)

    async def _belong_to(self, cluster_id: bytes, listed: bytes, name: str, node_id: int = 0) -> None:
        identity = self._me.identity
        if not identity.cluster_id:
            await self.adopt(cluster_id, listed, name, node_id)
        elif identity.cluster_id != cluster_id:
            raise BootstrapMismatch(
                f"this node began to bootstrap cluster {identity.cluster_id.hex()}, but its members now make up "
                f"cluster {cluster_id.hex()}: the data directory of one of them was replaced since, or the "
                "application has changed"
            )

    async def join(self, addresses: Sequence[str]) -> None:
        """See :meth:`ConsensusNode.join <zlayer_consensus.node.ConsensusNode.join>`."""
        self._lifecycle.check_running()
        self._book.take_hints({}, addresses)
        if self._me.identity.cluster_id:
            await self._finish_interrupted()
        delays = backoff(_RETRY_FROM, _RETRY_TO)
        log_limit = LogLimit(self._clock.seconds(), _FIRST_LOG_AFTER)
        while not self._core.membership.members:
            try:
                reasons = await self._find_cluster(addresses)
            except _DataLost as lost:
                await self._come_back(lost, addresses)
                break
            if reasons is None:
                break
            self._log_waiting(log_limit, "a cluster to join", reasons)
            await self._lifecycle.sleep(next(delays))
        await self._observers.until(lambda status: status.member(self._me.node_id) is not None)
        self._me.outside = self._me.remedy = ""

    async def _find_cluster(self, addresses: Sequence[str]) -> list[str] | None:
        """Ask each address once, and adopt the first cluster found; return the reasons if there is none."""
        reasons = [] if addresses else ["there is nobody to ask"]
        for address in addresses:
            try:
                reply = await self._book.identify(address)
            except ConsensusError as error:
                reasons.append(f"{address} does not respond ({getattr(error, 'reason', error)})")
                continue
            if not reply.cluster_id:
                reasons.append(f"node {reply.node_id} at {address} belongs to no cluster yet")
                continue
            if not reply.membership:
                reasons.append(f"node {reply.node_id} at {address} does not know the members of its cluster yet")
                continue
            _, own = self._configuration_in(reply, self._me.name)
            if not self._me.identity.cluster_id:
                known = (self._me.name, 0) if own is None else (own.name, own.node_id)
                await self.adopt(reply.cluster_id, b"", *known)
            if own is None:
                self._me.outside = "it waits to be added to the cluster"
                self._me.remedy = f"zconsensus member add {self._me.node_id} {self._me.address}"
            return None
        return reasons


def _difference(reply: IdentifyReply, release: ApplicationVersion) -> str:
    """Return how the release of another node differs from this node's; an empty string if it does not."""
    if reply.application != release.name:
        return f"runs {reply.application}, and this node runs {release.name}"
    if reply.levels.application != release.version:
        return f"runs application version {reply.levels.application}, and this node runs version {release.version}"
    if reply.levels.toolkit != release.levels.toolkit:
        return f"has toolkit level {reply.levels.toolkit}, and this node has {release.levels.toolkit}"
    if reply.schema_id != schema_id(release.schema):
        return f"runs {release.name} with other types or other code than this node"
    return ""


def _where(member: InitialMember) -> str:
    return f"node {member.node_id} at {member.peer_address}"


def _list_difference(theirs: bytes, ours: bytes) -> str:
    """Return how another node's list of initial members differs from this node's."""
    try:
        there, here = _list_items(theirs), _list_items(ours)
    except ValueError:
        return "one that cannot be read"
    only_there = "; ".join(each for each in there if each not in here)
    only_here = "; ".join(each for each in here if each not in there)
    parts = [only_there and f"only that list has {only_there}", only_here and f"only this node's has {only_here}"]
    return ", and ".join(filter(None, parts))


def _list_items(listed: bytes) -> list[str]:
    name, members = decode_members(listed)
    items = [f"{_where(each)} ({each.name}, clients at {each.client_address or 'no address'})" for each in members]
    return [*items, f"the cluster name {name!r}"]
