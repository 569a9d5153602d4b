"""The calls for the members of a cluster, which every node and every client has, and what they promise."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Literal

from .._util.addresses import MEMBER_NAME, name_rule

if TYPE_CHECKING:  # the clients without Twisted take their signatures from this module
    from twisted.internet.defer import Deferred

    from ..status import LogPosition, MembershipStatus


class MemberCalls:
    """The base of :class:`ConsensusNode` and of :class:`zlayer_consensus.client.ClusterClient`, for administration.

    A function with a parameter of this type takes a node or any client. :class:`zlayer_consensus.blocking.MemberCalls`
    and :class:`zlayer_consensus.aio.MemberCalls` are the same for programs without Twisted.

    ``member`` is an id or a name. The leader executes a change, whichever member is asked, and the result is the
    members once the change is committed. If it is not possible, the call fails with
    :exc:`~zlayer_consensus.errors.MembershipRefused`, whose ``reason`` :doc:`/reference/http-api` explains.
    While the cluster has no leader, a call waits for a leader until its timeout.

    If the leader fails during a change, the call can end with :exc:`~zlayer_consensus.errors.OutcomeUnknown`. The next
    leader completes the change only if the change is in its log. You can simply repeat a call that adds, promotes or
    moves a member. Before you repeat any other call, look at :meth:`members`.

    A learner gets a vote only when it has *caught up*: it responds, has disk space, does not :ref:`stand aside
    <standing-aside>`, and lacks at most 1,000 entries. The committed entries that it lacks may add up to about 8 MiB,
    plus one entry of any size. :meth:`add_member` and :meth:`promote_member` wait until the learner has caught up.

    Timeouts are those of :class:`Calls`. Where a member has to catch up, a node's default is longer by
    ``snapshot_timeout``, and by 100 seconds for each gigabyte of its snapshot. A client then waits for 300 seconds by
    default, and never longer.
    """

    def members(self, *, timeout: float | None = None) -> Deferred[MembershipStatus]:
        """Return the members as one of them knows them. That needs no leader, and may include an uncommitted change.

        :param timeout: seconds; by default the client's ``timeout``, or the node's ``proposal_timeout``.
        :raises ClusterUnreachable: if a client reaches no member.
        """
        return self._administer("members", timeout=timeout)

    def add_member(
        self,
        member: int | str,
        peer_address: str,
        client_address: str = "",
        *,
        role: Literal["voter", "learner"] = "voter",
        wait: bool = True,
        timeout: float | None = None,
    ) -> Deferred[MembershipStatus]:
        """Add a node. It must be running, because the leader asks it for its identity.

        :param member: its id or its name.
        :param peer_address: where the other members reach it.
        :param client_address: where clients reach it; by default the address that the node advertises.
        :param role: a ``learner`` only keeps a copy. A ``voter`` is a learner until it has caught up, and then gets its
            vote from whichever node leads by then.
        :param wait: whether to wait until it has caught up, and a voter has its vote.
        :param timeout: seconds, including the time that it takes to catch up.
        :return: the members, once the change is committed.
        :raises OutcomeUnknown: also if a voter has not caught up in time. It still gets its vote.
        :raises MembershipRefused: if the change is not possible.
        """
        return self._administer(
            "add_member", member, peer_address, client_address, role=role, wait=wait, timeout=timeout
        )

    def promote_member(self, member: int | str, *, timeout: float | None = None) -> Deferred[MembershipStatus]:
        """Give a learner a vote, once it has caught up. Nothing changes for a voter.

        :param member: its id or its name.
        :param timeout: seconds, including the time that it takes to catch up.
        :return: the members, once the change is committed.
        :raises MembershipRefused: if the change is not possible.
        """
        return self._administer("promote_member", member, timeout=timeout)

    def move_member(
        self,
        member: int | str,
        peer_address: str,
        client_address: str = "",
        *,
        force: bool = False,
        timeout: float | None = None,
    ) -> Deferred[MembershipStatus]:
        """Change the addresses of a member. The leader checks that it responds at the new peer address.

        :param member: its id or its name.
        :param peer_address: where the other members reach it from now on.
        :param client_address: by default the address that the member advertises.
        :param force: skip that check, for a member that will move later. The others call it at its old address until it
            responds at the new one.
        :param timeout: seconds; by default the client's ``timeout``, or the node's ``proposal_timeout``.
        :return: the members, once the change is committed.
        :raises MembershipRefused: if the change is not possible.
        """
        return self._administer("move_member", member, peer_address, client_address, force=force, timeout=timeout)

    def replace_member(
        self, member: int | str, peer_address: str = "", *, timeout: float | None = None
    ) -> Deferred[MembershipStatus]:
        """Replace a member that runs with an empty data directory, because its data is lost.

        The member gets a new id, and the old one can never be used again. It keeps its name and, once it has caught up,
        its vote. To wait for the vote, call :meth:`promote_member`. Nothing changes if the member has its data, does
        not respond, or if the other voters do not form a majority without it.

        :param member: its id or its name.
        :param peer_address: where it runs now, if that is not its address in the cluster.
        :param timeout: seconds; by default the client's ``timeout``, or the node's ``proposal_timeout``.
        :return: the members, once the change is committed.
        :raises MembershipRefused: if the change is not possible.
        """
        return self._administer("replace_member", member, peer_address, timeout=timeout)

    def remove_member(
        self, member: int | str, *, retain: bool = False, force: bool = False, timeout: float | None = None
    ) -> Deferred[MembershipStatus]:
        """Remove a voter or a learner, which may be the leader. Its node stops, and its id can never be used again.

        :param member: its id or its name.
        :param retain: only take the vote from a voter, which stays as a learner.
        :param force: remove a voter even if no majority of the remaining ones can be reached.
        :param timeout: seconds; by default the client's ``timeout``, or the node's ``proposal_timeout``.
        :return: the members, once the change is committed.
        :raises MembershipRefused: if the change is not possible.
        """
        return self._administer("remove_member", member, retain=retain, force=force, timeout=timeout)

    def transfer_leadership(self, member: int | str | None = None, *, timeout: float | None = None) -> Deferred[int]:
        """Transfer leadership to a voter, by default the one with the most complete log; return its id.

        Commands wait meanwhile. The default avoids a voter whose state is known to differ from the majority's. If you
        name such a voter, it hands over again.

        :param member: the voter's id or name.
        :param timeout: seconds; by default the client's ``timeout``, or the node's ``proposal_timeout``.
        :raises TransferFailed: if the voter did not take over in time. The old leader may still lead, or may have
            stepped down; then any voter can be the next leader, also this one.
        """
        return self._administer("transfer_leadership", member, timeout=timeout)

    def wait_for_leader(self, *, timeout: float | None = None) -> Deferred[int]:
        """Wait until the node, or a member that the client asks, knows a leader; return its id.

        Another node may lead by then. Only a command or a linearizable query finds out for certain.

        :param timeout: seconds; by default there is no limit, and 0 checks once.
        :raises DeadlineExceeded: if there was none in time.
        """
        return self._administer("wait_for_leader", timeout=timeout)

    def snapshot(self, *, timeout: float | None = None) -> Deferred[LogPosition]:
        """Make the node, or the member that the client asks, take a snapshot; return its position in the log.

        :param timeout: seconds. By default, a node has no limit, and a client waits until the snapshot has made no
            progress for 300 seconds.
        :raises SnapshotFailed: if the application cannot save its state.
        :raises StorageFull: if there is no space for it.
        """
        return self._administer("snapshot", timeout=timeout)

    def _administer(self, name: str, /, *args: Any, **kwargs: Any) -> Deferred[Any]:
        """Execute one of the methods above, unless the subclass overrides it."""
        raise NotImplementedError


def is_member(member: object) -> bool:
    """Return whether this can be the id or the name of a member.

    A string of digits is not a name, because in the path of a URL it would be read as an id.
    """
    if isinstance(member, str):
        return bool(MEMBER_NAME.fullmatch(member)) and not member.isdecimal()
    return type(member) is int and 0 < member < 1 << 63


def check_member(member: object, *, is_new: bool = False) -> None:
    """Refuse what cannot be the id or the name of a member, before it gets into a path or a message.

    :param is_new: whether the node is to be added. Then every valid name is accepted.
    :raises ValueError: if it is neither.
    """
    if is_member(member):
        return
    if is_new and name_rule(member) is None:
        return
    raise ValueError(f"member must be an id, as a positive int, or a name, not {member!r}")


def check_role(role: object) -> None:
    """Refuse an unknown role of a new member.

    :raises ValueError: unless it is ``voter`` or ``learner``.
    """
    if role not in ("voter", "learner"):
        raise ValueError(f'role must be "voter" or "learner", not {role!r}')
