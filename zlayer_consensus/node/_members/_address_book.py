"""The members' addresses. An address is only a hint: node id and incarnation identify who responds there."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from typing import Any

from twisted.internet.defer import Deferred, DeferredList

from ..._util.backoff import backoff
from ..._util.node_ids import GENERATION, follows
from ...errors import (
    UNAUTHENTICATED,
    ClusterMismatch,
    ConsensusError,
    MembershipRefused,
    NotLeader,
    PeerRefused,
    PeerUnreachable,
)
from ...network import Envelope, IdentifyReply, IdentifyRequest, INetwork
from ...raft import Member, Membership, RaftCore, Role
from ...storage import ILogStore
from .._application._initial_members import InitialMember, name_digest
from .._base._context import NodeContext, Part

_RETRY_FROM = 0.1
_RETRY_TO = 5.0


class AddressBook(Part):
    """Keeps the members, the current leader, and the address at which each member responds.

    A member is looked for at several addresses, in this order: the one in the log, the hints given to this node, and
    the address before the last change. A node's claim about its own peer address does not count, because the node may
    run on a copy of the member's data. The leader's claim does count: a majority has accepted it as the member. If a
    member responds at another address than the one in the log, the leader corrects the log.

    :param correct: asks the leader to correct a member's address in the log.
    """

    def __init__(
        self,
        node: NodeContext,
        core: RaftCore,
        network: INetwork,
        log_store: ILogStore,
        *,
        correct: Callable[[int, str], Awaitable[object]],
    ) -> None:
        super().__init__(node)
        self._core = core
        self._network = network
        self._log_store = log_store
        self._correct = correct
        self._members: dict[int, Member] = {}
        """All present and former members. A removed member must still be notified of its removal."""
        self._listed_ids: dict[str, int] = {}
        self._named: dict[str, str] = {}
        """Hints: peer addresses by member name."""
        self._unnamed: tuple[str, ...] = ()
        """Hints: peer addresses whose members are not known."""
        self._found_at: dict[int, tuple[str, str]] = {}
        """By node id: the member's address in the log, and the one at which it was found instead."""
        self._sought: set[int] = set()
        """The members for which a search is under way."""
        self._leader_id: int | None = None

    # The members.

    def members_changed(self, membership: Membership) -> None:
        """Add the members of a new configuration."""
        self._members.update(membership.members)
        self.search()

    def member(self, node_id: int) -> Member | None:
        """Return a present or former member."""
        return self._members.get(node_id)

    def leader(self) -> Member | None:
        """Return the leader, if it is known."""
        return None if self._core.leader_id is None else self.member(self._core.leader_id)

    def not_leader(self, leader_id: int | None = None) -> NotLeader:
        """Return a ``NotLeader`` with the leader's addresses, which come from the configuration only (A-30)."""
        leader_id = leader_id or self._core.leader_id
        if leader_id is None or leader_id == self._me.node_id:
            return NotLeader()
        member = self.member(leader_id)
        return NotLeader(leader_id, *((member.peer_address, member.client_address) if member else ()))

    # Their addresses.

    def take_hints(self, listed: Iterable[InitialMember], unnamed: Iterable[str] = ()) -> None:
        """Add addresses at which members may be found.

        :param listed: members with their names and peer addresses.
        :param unnamed: peer addresses whose members are not known.
        """
        for member in listed:
            self._named[member.name], self._listed_ids[member.name] = member.peer_address, member.node_id
        self._unnamed = tuple(dict.fromkeys([*unnamed, *self._unnamed]))
        self.search()

    def candidates(self, name: str, logged: str, former: str = "") -> list[str]:
        """Return the addresses at which a member may be found, the best first."""
        members = {member.name: member.peer_address for member in self._core.membership.members.values()}
        # A hint under a name that no member has may belong to any member: names in the log can be older.
        # But a member that was removed must not be called, or it would learn each new token.
        removed = self._core.membership.tombstones
        non_members = [
            address
            for each, address in self._named.items()
            if each not in members and self._listed_ids[each] not in removed
        ]
        others = {address for each, address in members.items() if each != name}
        unnamed = [address for address in self._unnamed if address not in others]
        known = (logged, self._named.get(name, ""), *unnamed, *non_members, former)
        return [address for address in dict.fromkeys(known) if address]

    def address(self, member: Member) -> str:
        """Return the best known address of a member."""
        if member.node_id == self._me.node_id:
            return self._me.address
        logged, actual = self._found_at.get(member.node_id, ("", ""))
        return actual if logged == member.peer_address else member.last_address

    def sought_at(self) -> str:
        """Return where the cluster looks for this node, if that is why the node has no leader; else an empty string."""
        own = self._core.membership.members.get(self._me.node_id)
        if own is None or self._core.leader_id is not None or self._me.address in (own.peer_address, own.last_address):
            return ""
        return own.last_address

    def remedy(self) -> str:
        """Return what an operator can do if the cluster looks for this node in the wrong place; else an empty
        string."""
        if not self.sought_at():
            return ""
        return (
            f"zconsensus member move {self._me.node_id} {self._me.address}; if the others have no leader either, write "
            "this address into cluster.members of another member's file, and restart that member"
        )

    # Who responds at an address.

    async def identify(
        self, address: str, node_id: int = 0, members: bytes = b"", name: str = "", timeout: float = 0.0
    ) -> IdentifyReply:
        """Ask the node at ``address`` for its identity.

        :param node_id: the expected node; 0 for any.
        :param members: the encoded list of initial members, if this node is bootstrapping a cluster.
        :param name: the expected node's name, if it is known. With TLS, nobody else is asked.
        :param timeout: seconds to wait for the reply; by default as for a heartbeat.
        :raises ConsensusError: any error of the network.
        """
        mine = self._me.identity
        envelope = Envelope(
            mine.cluster_id, mine.node_id, mine.incarnation, node_id, b"", self._log_store.run_id, target_name=name
        )
        timeout = timeout or self._config.control_timeout
        reply = await self._network.call(address, envelope, IdentifyRequest(members), timeout)
        assert isinstance(reply, IdentifyReply)
        return reply

    async def verify(
        self, node_id: int, address: str, incarnation: bytes = b"", name: str = "", timeout: float = 0.0
    ) -> IdentifyReply:
        """Check that a certain node responds at an address; return its identity.

        :param incarnation, name: the node's incarnation and name, if they are known.
        :param timeout: as for :meth:`identify`.
        :raises MembershipRefused: if nobody responds there (``unreachable``), or somebody else does (``wrong_node``).
        """
        reply = await self._who_is_at(node_id, address, name, timeout)
        if reply.node_id != node_id and not (self._needs_new_id(reply) and follows(node_id, reply.node_id)):
            raise _wrong_node(f"node {reply.node_id}", node_id, address)
        if incarnation and reply.incarnation != incarnation:
            raise _wrong_node(f"a node {node_id} with another data directory", node_id, address)
        if reply.cluster_id not in (b"", self._me.identity.cluster_id):
            raise _wrong_node(f"a node of another cluster ({reply.cluster_id.hex()})", node_id, address)
        return reply

    async def id_at(self, address: str, name: str, timeout: float) -> int:
        """Return the id of the node at an address, which must have a certain name.

        If it has no data, and its own id was removed, this is the new id that it is given, or has just been given.

        :raises MembershipRefused: as for :meth:`verify`.
        """
        # Ask for any name: with TLS, another name would fail the handshake, which hides who is there.
        reply = await self._who_is_at(name, address, "", timeout)
        if reply.name != name:
            raise _wrong_node(f"node {reply.node_id} ({reply.name})", name, address)
        if not self._needs_new_id(reply):
            return reply.node_id
        ids = {member.incarnation: member.node_id for member in self._core.membership.members.values()}
        return ids.get(reply.incarnation) or self.successor_id(reply.node_id)

    def successor_id(self, node_id: int) -> int:
        """Return an id that no member has ever had, for the node that takes the place of this one."""
        membership = self._core.membership
        while node_id in membership.members or node_id in membership.tombstones:
            node_id += GENERATION
        return node_id

    def _needs_new_id(self, reply: IdentifyReply) -> bool:
        """Return whether a node has no data, and is configured with the id of a former member."""
        return not reply.cluster_id and reply.node_id in self._core.membership.tombstones

    async def find(self, member: Member) -> IdentifyReply:
        """Return the identity of a member, from where it responds: at its address, or wherever else it may be.

        :raises MembershipRefused: if it does not respond anywhere.
        """
        try:
            return await self.verify(member.node_id, self.address(member), member.incarnation, member.name)
        except MembershipRefused:
            if len(self._addresses_of(member)) == 1 or await self._locate(member) is None:
                raise
        return await self.verify(member.node_id, self.address(member), member.incarnation, member.name)

    async def find_lost(self, member: Member, address: str = "") -> tuple[str, IdentifyReply]:
        """Find a member that runs without its data directory; return where it responds, and its new identity.

        :param address: where it is, if the caller knows that. Otherwise it is looked for at all known addresses.
        :raises MembershipRefused: as for :meth:`verify`, or if the member has its data (``invalid``).
        """
        known = self.address(member)
        refusals = []
        found = []
        # All addresses are asked, since the member may run with its data at a later one.
        for each in dict.fromkeys([known, *([address] if address else self._addresses_of(member))]):
            try:
                found.append((each, await self._verify_lost(member, each)))
            except MembershipRefused as error:
                if error.reason == "invalid":
                    raise
                refusals.append(error)
        if found:
            return found[0]
        if address:
            raise refusals[-1]
        detail = f"{refusals[0].detail}. If it has lost its data and runs at another address now, name that, too"
        raise MembershipRefused(refusals[0].reason, detail)

    async def _verify_lost(self, member: Member, address: str) -> IdentifyReply:
        """With TLS, only the member itself can respond, since its certificate has its name."""
        node_id = member.node_id
        reply = await self._who_is_at(node_id, address, member.name)
        if reply.incarnation == member.incarnation:
            raise MembershipRefused("invalid", f"node {node_id} has its data, and runs at {address}")
        difference = self._difference(member, reply)
        if difference:
            raise _wrong_node(f"node {reply.node_id} ({reply.name}), which {difference},", node_id, address)
        return reply

    def _difference(self, member: Member, reply: IdentifyReply) -> str:
        """Return why a node is not a member that has lost its data; empty if everything that identifies it matches."""
        if reply.cluster_id:
            return "has data"
        if reply.name != member.name:
            return f"is not called {member.name}"
        # The configuration of a successor may still have the id of one of its predecessors.
        if not follows(member.node_id, reply.node_id):
            return "has another id"
        # The configured name counts, too: after a restore, the cluster may have been given another one.
        if reply.cluster_name_digest not in map(name_digest, (self._me.cluster_name, self._config.cluster_name)):
            return f"has another cluster_name than {self._me.cluster_name!r}"
        if reply.members:  # it follows no leader meanwhile
            return "is waiting to bootstrap a cluster"
        return ""

    async def _who_is_at(self, node_id: int | str, address: str, name: str, timeout: float = 0.0) -> IdentifyReply:
        """Return the identity of the node at an address where ``node_id``, an id or a name, is expected."""
        try:
            # Ask for any node, because a node that gets a message for another one logs a warning.
            if (
                name
                and isinstance(node_id, int)
                and self._named.get(name) != address
                and address in self._named.values()
            ):
                # So does one whose TLS handshake fails. Without the name, a reply can only rule the node out.
                reply = await self.identify(address, timeout=timeout)
                if not follows(node_id, reply.node_id):
                    return reply
            return await self.identify(address, name=name, timeout=timeout)
        except ClusterMismatch as error:
            raise _wrong_node(f"a node of another cluster ({error.expected})", node_id, address) from error
        except PeerRefused as error:
            if error.refusal == UNAUTHENTICATED:
                raise MembershipRefused("unreachable", f"node {node_id} refuses this node: {error.detail}") from error
            who = f"something other than a node's peer listener ({error.detail})"
            raise _wrong_node(who, node_id, address) from error
        except ConsensusError as error:
            reason = error.reason if isinstance(error, PeerUnreachable) else str(error)
            raise MembershipRefused("unreachable", f"node {node_id} does not respond at {address}: {reason}") from error

    # The search for members that have moved.

    def search(self) -> None:
        """Search for members whose address in the log may be wrong. Call this when the log or the hints have
        changed."""
        members = self._core.membership.members.values() if self._lifecycle.running else ()
        for member in members:
            if not self._is_settled(member):
                self._start_search(member)
        leader_id = self._core.leader_id
        before = self._leader_id
        self._leader_id = leader_id
        if leader_id is None or leader_id in (before, self._me.node_id):
            return
        # Find a leader that has moved before requests are forwarded to its old address.
        leader = self._core.membership.members.get(leader_id)
        if leader is not None and leader_id in self._sought:  # the search under way may be pausing
            _ = self._lifecycle.background(lambda: self._locate(leader), "looking for the leader")
        self.unreachable(leader_id)

    def unreachable(self, node_id: int) -> None:
        """Search for a member that does not respond at its address, if other addresses are known."""
        member = self._core.membership.members.get(node_id)
        if member is not None and len(self._addresses_of(member)) > 1:
            self._start_search(member)

    def _addresses_of(self, member: Member) -> list[str]:
        return self.candidates(member.name, member.peer_address, member.former_address)

    def _is_settled(self, member: Member) -> bool:
        """Return whether nothing contradicts a member's address in the log, so that no search is necessary."""
        if member.node_id == self._me.node_id:
            return self._is_own_entry_right(member)
        return not member.planned and self._named.get(member.name, member.peer_address) == member.peer_address

    def _is_own_entry_right(self, own: Member) -> bool:
        """Return whether the log has this node's addresses.

        The node decides on its own client address, but on its peer address only while it leads.
        """
        if self._leads_elsewhere(own):
            return False
        if own.planned:
            return not (self._is_alone() and own.peer_address == self._me.address)
        return self._me.client_address in ("", own.client_address)

    def _leads_elsewhere(self, own: Member) -> bool:
        """Return whether this node leads from an address that is neither its last nor its planned one."""
        return self._core.role is Role.LEADER and self._me.address not in (own.peer_address, own.last_address)

    def _is_alone(self) -> bool:
        return len(self._core.membership.members) == 1

    def _start_search(self, member: Member) -> None:
        node_id = member.node_id
        if node_id not in self._sought:
            self._sought.add(node_id)
            searching = self._lifecycle.background(lambda: self._search(node_id), "looking for a member")
            _ = searching.addBoth(lambda _: self._sought.discard(node_id))

    async def _search(self, node_id: int) -> None:
        """Search for a member until it responds at its address in the log, and have the log corrected."""
        delays = backoff(_RETRY_FROM, _RETRY_TO)
        while (member := self._core.membership.members.get(node_id)) is not None:
            found = await (self._locate_self(member) if node_id == self._me.node_id else self._locate(member))
            if found == member.peer_address and self._is_settled(member):
                return
            if found and (node_id == self._me.node_id or found != member.last_address):
                # The search goes on if there is no leader, the leader disagrees, or another change is under way.
                with suppress(ConsensusError):
                    await self._correct(node_id, found)
            self._lifecycle.check_running()
            await self._lifecycle.sleep(next(delays))

    async def _locate_self(self, own: Member) -> str:
        """Return this node's own address if it may decide on it, or else the one in the log."""
        if not self._leads_elsewhere(own):
            return own.peer_address
        if not self._is_alone():
            try:
                await self.verify(own.node_id, self._me.address, own.incarnation, own.name)
            except MembershipRefused:  # its configuration may be wrong
                return own.peer_address
        return self._me.address

    async def _locate(self, member: Member) -> str | None:
        """Ask at all known addresses at once, and use the best one at which the member has responded so far.

        The member can be called as soon as one address has responded; dead addresses delay nothing.
        """
        node_id, logged, candidates = member.node_id, member.peer_address, self._addresses_of(member)
        before = self.address(member)
        right = set[str]()

        def responded(_: IdentifyReply, address: str) -> None:
            right.add(address)
            self._found_at[node_id] = logged, next(each for each in candidates if each in right)

        asked = [
            Deferred.fromCoroutine(self.verify(node_id, address, member.incarnation, member.name)).addCallback(
                responded, address
            )
            for address in candidates
        ]
        outcomes: list[tuple[bool, Any]] = await DeferredList(asked, consumeErrors=True)
        for succeeded, outcome in outcomes:
            if not succeeded and not outcome.check(MembershipRefused):
                outcome.raiseException()
        if not right:
            return None
        found = self.address(member)
        if found not in (logged, before):
            self._log.info(
                "node {peer} responds at {address}, not at {logged}, its address in the log",
                peer=node_id,
                logged=logged,
                address=found,
            )
        return found


def _wrong_node(who: str, node_id: int | str, address: str) -> MembershipRefused:
    return MembershipRefused("wrong_node", f"{who} responds at {address}, not node {node_id}")
