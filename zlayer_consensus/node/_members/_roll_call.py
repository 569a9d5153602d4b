"""Asks the initial members whether they agree on a new cluster. ``_bootstrap`` describes the rules."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace

from ..._util.backoff import backoff
from ...errors import (
    BootstrapMismatch,
    ClusterMismatch,
    MembershipRefused,
    NodeStopped,
    Overloaded,
    PeerRefused,
    PeerUnreachable,
)
from ...network import IdentifyReply
from ...raft import AddLearner, Member, Membership, schema_id
from .._application._declaration import Declaration
from .._application._initial_members import (
    BY_COMMAND,
    InitialMember,
    decode_members,
)
from .._base._context import NodeContext, Part
from .._base._problems import RELEASE_DIFFERS, DetectedProblem
from ._address_book import AddressBook
from ._adoption import Adoption, is_initial
from ._bootstrap_log import RETRY_FROM, RETRY_TO, WaitLog

NOT_WAITING = "does not wait for this command: it is still starting, or needs existing = true and no join"


class RollCall(Part):
    """Checks a list of initial members, and derives the first configuration from their replies. It writes nothing."""

    def __init__(self, node: NodeContext, book: AddressBook, adoption: Adoption) -> None:
        super().__init__(node)
        self._book = book
        self._adoption = adoption

    def check_list(self, members: list[InitialMember]) -> str:
        """Refuse an invalid list of initial members; return this node's name in it."""
        own = find_member(members, self._me.node_id)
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
        if len({member.name for member in members}) < len(members):
            raise BootstrapMismatch("two members in the list have the same name")

        # The list must pass the checks of a configuration entry. The incarnations are not known yet, and do not matter.
        try:
            trial = Membership()
            for each in members:
                member = Member(each.node_id, bytes(16), each.peer_address, each.client_address, each.name)
                trial = trial.after(AddLearner(member))
        except MembershipRefused as error:
            raise BootstrapMismatch(error.detail) from error
        return own.name

    async def check_members(self, listed: bytes) -> Membership:
        """Ask each member once; return the initial configuration if all have no data, and agree with this node."""
        _, members = decode_members(listed)
        declaration = self._node.declaration
        self.check_list(members)

        incarnations = {self._me.node_id: self._me.identity.incarnation}
        missing = []
        for member in members:
            if member.node_id == self._me.node_id:
                continue
            reply = await self._ask(member, listed)
            if isinstance(reply, str):
                missing.append(f"{_where(member)} {reply}")
                continue

            check_blank(reply.node_id, reply.cluster_id)
            if (reply.name, reply.peer_address) != (member.name, member.peer_address):
                raise BootstrapMismatch(
                    f"{_where(member)} is {member.name} in the list, but calls itself {reply.name} at "
                    f"{reply.peer_address}"
                )
            difference = _release_difference(reply, declaration)
            if difference:
                raise BootstrapMismatch(f"node {member.node_id} {difference}")
            incarnations[member.node_id] = reply.incarnation

        if missing:
            raise MembershipRefused("unreachable", "; ".join(missing))
        return _initial_membership(members, incarnations, declaration)

    async def ask_until_agreed(self, members: list[InitialMember], listed: bytes) -> Membership | IdentifyReply:
        """Ask until all members have responded; return the initial configuration, or a reply from a running cluster."""
        delays = backoff(RETRY_FROM, RETRY_TO)
        declaration = self._node.declaration
        wait_log = WaitLog(self._node, "the other initial members")
        while True:
            incarnations = {self._me.node_id: self._me.identity.incarnation}
            missing: dict[str, str] = {}
            for member in members:
                if member.node_id == self._me.node_id:
                    continue
                reply = await self._ask_anywhere(member, listed)
                if isinstance(reply, str):
                    self._problems.forget(RELEASE_DIFFERS, str(member.node_id))
                    missing[member.name] = f"{_where(member)} {reply}"
                    continue
                if reply.cluster_id and reply.membership:
                    return self._use_existing_cluster(member, reply, members, listed)

                difference = _release_difference(reply, declaration)
                if difference:
                    text = f"cannot bootstrap the cluster: node {member.node_id} {difference}"
                    self._problems.report(DetectedProblem(RELEASE_DIFFERS, text, str(member.node_id)))
                else:
                    self._problems.resolve(RELEASE_DIFFERS, str(member.node_id))
                    incarnations[member.node_id] = reply.incarnation

            self._me.missing_members = list(missing)
            if len(incarnations) == len(members):
                return _initial_membership(members, incarnations, declaration)
            if missing:
                wait_log.log(missing.values())
            await self._lifecycle.sleep(next(delays))

    async def _ask_anywhere(self, member: InitialMember, listed: bytes) -> IdentifyReply | str:
        """Ask a member at its listed address, then at its other candidate addresses if it does not respond there."""
        others = self._book.candidates(member.name, member.peer_address)[1:]
        if not others:
            return await self._ask(member, listed)

        try:
            result = await self._ask(member, listed)
        except BootstrapMismatch as error:
            result = error.detail
        if not isinstance(result, str):
            return result

        for address in others:
            with suppress(BootstrapMismatch):  # another node responds there
                reply = await self._ask(replace(member, peer_address=address), listed)
                if not isinstance(reply, str):
                    return reply
        return result

    async def _ask(self, member: InitialMember, listed: bytes) -> IdentifyReply | str:
        """Ask a member for its identity; return its reply, or a text that says why it has to be asked again later."""
        where = _where(member)
        by_command = bool(self._me.awaited_members)
        shown_list = BY_COMMAND if by_command else listed
        try:
            reply = await self._book.identify(member.peer_address, 0, shown_list, member.name)
        except PeerUnreachable as error:
            return f"does not respond ({error.reason})"
        except (NodeStopped, Overloaded) as error:
            return f"is not ready to respond ({error})"
        except ClusterMismatch as error:
            raise BootstrapMismatch(f"{where} responds: {error.detail}") from error
        except PeerRefused as error:
            return f"refuses to respond ({error.detail})"

        # A member that has once lost its data has another id in its cluster than in the list, but the same name.
        was_replaced = reply.membership and reply.name == member.name
        if reply.node_id != member.node_id and not was_replaced:
            raise BootstrapMismatch(
                f"node {reply.node_id} responds at {member.peer_address}, not node {member.node_id}"
            )
        if reply.membership:
            return reply

        if not reply.members:
            if reply.cluster_id:  # it has joined, and its log is empty
                return f"belongs to cluster {reply.cluster_id.hex()}, but does not know its members yet"
            if by_command:
                return NOT_WAITING
            return "runs, but has not been told to bootstrap the cluster"
        if reply.members != listed:
            difference = _list_difference(reply.members, listed)
            raise BootstrapMismatch(f"{where} was given another list of members: {difference}")
        return reply

    def _use_existing_cluster(
        self, member: InitialMember, reply: IdentifyReply, members: list[InitialMember], listed: bytes
    ) -> Membership | IdentifyReply:
        """Handle the reply of a member that already belongs to a cluster.

        :return: the cluster's configuration if that is still the initial one, which this node can then write itself.
            Otherwise the reply, and the leader has to send the log.
        :raises BootstrapMismatch: if this node is not a member of that cluster.
        """
        name = self.check_list(members)
        membership, own = self._adoption.configuration_in(reply, name)
        if own is None:
            raise BootstrapMismatch(
                f"node {member.node_id} at {member.peer_address} belongs to cluster {reply.cluster_id.hex()}, which "
                f"has no member {self._me.node_id}"
                ": start this node with 'join' instead of a list of members, and add it at a member of that cluster"
            )
        return membership if is_initial(membership, reply, listed) else reply


def find_member(members: list[InitialMember], node_id: int) -> InitialMember | None:
    """Return the member with this id, if the list has one."""
    for member in members:
        if member.node_id == node_id:
            return member
    return None


def check_blank(node_id: int, cluster_id: bytes) -> None:
    """Refuse to bootstrap a cluster with a node that has one."""
    if cluster_id:
        raise MembershipRefused("exists", f"node {node_id} belongs to cluster {cluster_id.hex()} already")


def _initial_membership(
    members: list[InitialMember], incarnations: dict[int, bytes], declaration: Declaration
) -> Membership:
    """Return the first configuration of a cluster."""
    voters = [
        Member(each.node_id, incarnations[each.node_id], each.peer_address, each.client_address, each.name)
        for each in members
    ]
    return Membership.initial(voters, declaration.levels, declaration.schema)


def _release_difference(reply: IdentifyReply, declaration: Declaration) -> str:
    """Return how the release of another node differs from this node's; an empty string if it does not."""
    if reply.application != declaration.name:
        return f"runs {reply.application}, and this node runs {declaration.name}"
    version = declaration.levels.application
    if reply.levels.application != version:
        return f"runs application version {reply.levels.application}, and this node runs version {version}"
    if reply.levels.toolkit != declaration.levels.toolkit:
        return f"has toolkit level {reply.levels.toolkit}, and this node has {declaration.levels.toolkit}"
    if reply.schema_id != schema_id(declaration.schema):
        return f"runs {declaration.name} with other types or other code than this node"
    return ""


def _where(member: InitialMember) -> str:
    return f"node {member.node_id} at {member.peer_address}"


def _list_difference(theirs: bytes, ours: bytes) -> str:
    """Return how another node's list of initial members differs from this node's."""
    try:
        there = _list_items(theirs)
        here = _list_items(ours)
    except ValueError:
        return "one that cannot be read"

    only_there = "; ".join(each for each in there if each not in here)
    only_here = "; ".join(each for each in here if each not in there)
    parts = []
    if only_there:
        parts.append(f"only that list has {only_there}")
    if only_here:
        parts.append(f"only this node's has {only_here}")
    return ", and ".join(parts)


def _list_items(listed: bytes) -> list[str]:
    name, members = decode_members(listed)
    items = [f"{_where(each)} ({each.name}, clients at {each.client_address or 'no address'})" for each in members]
    return [*items, f"the cluster name {name!r}"]
