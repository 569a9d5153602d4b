"""Tracks the lives of the members' data directories, so that no two processes act as the same member (H-29).

Each start of a node begins a new life of its directory, and every message names the lives of sender and receiver. If a
directory was copied, or restored from a backup, the peers know another life of it, or a later one. A node on such a
directory has forgotten votes and entries, so it stops.

It only believes members in this. Another node's message that names a life that this directory does not know is refused,
and changes nothing. A member's new life counts once the member has answered at its address, because a copy of its
directory may run elsewhere and speak first.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress

from ...errors import DirectoryOutdated, InvalidMessage
from ...network import Envelope
from ...raft import NO_RUN_ID, NONCE_BYTES, Membership, RunId
from ...storage.interfaces import ILogStore
from .._context import NodeContext, Part

__all__ = ["RunIds"]

_LEAP = 1 << 32
"""A life that is so much later than the last one comes from a faulty message, and must not shut a member out."""

_MOST_FORMER = 16
"""Remembered lives of nodes that are no longer members. Their removal may not be committed, and come to nothing."""


class RunIds(Part):
    """Keeps the newest life of each member, and refuses messages from any other life.

    :param log_store: stores the known lives durably.
    """

    def __init__(self, node: NodeContext, log_store: ILogStore) -> None:
        super().__init__(node)
        self._log_store = log_store
        self._mine = NO_RUN_ID
        self.heard: Mapping[bytes, RunId] = {}
        """The newest life of each member, by incarnation. Each change replaces the mapping. This node's own life is in
        it only if the peers know one that its directory does not."""
        self._members = frozenset[bytes]()

    def begin(self) -> None:
        """Load the known lives from the log store.

        :raises DirectoryOutdated: if this node's directory was found to be outdated before.
        """
        store = self._log_store
        self._mine = store.run_id
        self.heard = dict(store.known_run_ids)
        known = self.heard.get(store.identity.incarnation)
        if known is not None:
            raise _outdated(store.identity.node_id, self._mine, known)

    def members_changed(self, membership: Membership) -> None:
        """Believe the members of a new configuration, and no others."""
        self._members = frozenset(member.incarnation for member in membership.members.values())

    @property
    def mine(self) -> RunId:
        """The present life of this node's data directory."""
        return self._mine

    def ends(self, incarnation: bytes) -> tuple[RunId, RunId]:
        """Return the lives for the envelope of a message: this node's, and the receiver's newest known one."""
        return self._mine, self.heard.get(incarnation, NO_RUN_ID)

    def check(self, envelope: Envelope) -> bool:
        """Refuse a message from an outdated directory, and stop the node if a member knows that its own is outdated.

        :returns: whether the sender may be answered. If not, it is a member that has begun a new life, or a copy.
        :raises DirectoryOutdated: if one of the two directories is outdated.
        :raises InvalidMessage: if the message names a life that cannot exist.
        """
        sender, run_id = envelope.sender_incarnation, envelope.sender_run_id
        if envelope.target_run_id != self._mine:
            self.known_as(envelope.target_run_id, believed=sender in self._members)
        known = self.heard.get(sender, NO_RUN_ID)
        if run_id == known:
            return True
        if not run_id.continues(known):
            raise _outdated(envelope.sender_id, run_id, known)
        _check_leap(envelope.sender_id, run_id, known)
        return sender not in self._members  # of these, no address is known

    def met(self, envelope: Envelope, run_id: RunId) -> None:
        """Keep the life in which the member answers at its address that ``envelope`` names as the sender.

        :raises DirectoryOutdated: if the sender is in another life.
        """
        known = self.heard.get(envelope.sender_incarnation, NO_RUN_ID)
        if run_id == known or not run_id.continues(known):
            run_id = known
        else:
            self._keep(envelope.sender_incarnation, run_id)
        if envelope.sender_run_id != run_id:
            raise _outdated(envelope.sender_id, envelope.sender_run_id, run_id)

    def known_as(self, run_id: RunId, *, believed: bool = True) -> None:
        """Stop the node if a peer knows a life of it that its directory does not.

        :param believed: whether the peer is a member. Otherwise the node only refuses the message.
        :raises DirectoryOutdated: if that is the case.
        :raises InvalidMessage: if such a life cannot exist.
        """
        mine = self._me.identity
        if self._mine.continues(run_id):
            return
        _check_leap(mine.node_id, run_id, self._mine)
        error = _outdated(mine.node_id, self._mine, run_id)
        if not believed:
            raise error
        # Without this record, peers that know nothing of the other life would believe this node after its next start.
        self._keep(mine.incarnation, run_id)
        self._lifecycle.fail(error)
        raise error

    def refused(self, error: DirectoryOutdated) -> None:
        """Stop the node if a peer refuses its directory, unless the refusal was meant for an earlier life."""
        if (error.count, error.nonce) == _said(self._mine):
            with suppress(DirectoryOutdated, InvalidMessage):  # the node stops, or the peer is wrong
                self.known_as(RunId(error.known_count, bytes.fromhex(error.known_id)))

    def _keep(self, incarnation: bytes, run_id: RunId) -> None:
        others = {each: known for each, known in self.heard.items() if each != incarnation}
        known = {*self._members, self._me.identity.incarnation}
        for former in [each for each in others if each not in known][:-_MOST_FORMER]:
            del others[former]
        self.heard = {**others, incarnation: run_id}  # newest last: if there are too many, the store drops the first
        _ = self._log_store.save_run_ids(self.heard).addErrback(self._lifecycle.fail_with)


def _said(run_id: RunId) -> tuple[int, str]:
    return run_id.count, run_id.ids[:NONCE_BYTES].hex()


def _outdated(node_id: int, run_id: RunId, known: RunId) -> DirectoryOutdated:
    return DirectoryOutdated(node_id, *_said(run_id), *_said(known))


def _check_leap(node_id: int, run_id: RunId, known: RunId) -> None:
    if run_id.count - known.count > _LEAP:
        raise InvalidMessage(f"node {node_id} cannot be in life {run_id} after {known}")
