"""Checks whether data directory, log and newest snapshot belong together. Pure functions, without I/O."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable

from ..errors import StorageCorrupt, WrongIdentity
from ..raft import Entry, LogId, Membership, RecoveredState, is_default_name
from ._interfaces import Identity, Manifest


def check_node(identity: Identity, node_id: int, name: str, path: str = "the log") -> None:
    """Check that a data directory belongs to the configured node.

    Once the directory belongs to a cluster, its node id takes precedence over a configured one. But a configured name
    must match, because people identify machines and disks by it. The exception is a default name, which is derived from
    the id. It never conflicts with an explicit name, because a member may be named later.

    :param name: the configured name; empty if there is none.
    :raises WrongIdentity: if the directory belongs to another node.
    """
    known = identity.name
    names_differ = name and known and name != known
    if names_differ and is_default_name(name) == is_default_name(known):
        raise WrongIdentity(path, "node", name, f"{known} (id {identity.node_id})")
    if not identity.cluster_id and identity.node_id != node_id:
        raise WrongIdentity(path, "node", str(node_id), str(identity.node_id))


def log_needs_reset(start: RecoveredState, manifest: Manifest | None, log: str = "the log") -> bool:
    """Return whether the log has to be reset to the snapshot.

    This is necessary after a crash between receiving a snapshot and resetting the log.

    :param start: the recovered log; only ``purged``, ``last`` and ``terms`` are used.
    :param manifest: the newest snapshot, or None if there is none.
    :param log: the path of the log, for errors.
    :raises StorageCorrupt: if log and snapshot do not fit together, because data between them is lost.
    """
    if manifest is None:
        if start.purged.index:
            reason = f"it begins after {start.purged}, and there is no snapshot of what was before"
            raise StorageCorrupt(log, 0, reason, 1, start.purged.index)
        return False

    last = manifest.point.last
    if start.purged.index > last.index:
        reason = f"it begins after {start.purged}, but the newest snapshot ends at {last}"
        raise StorageCorrupt(log, 0, reason, last.index + 1, start.purged.index)

    if start.last.index < last.index:
        problem = f"it ends at {start.last}, before the node's own snapshot at {last}"
    elif _term_at(start, last.index) != last.term:
        problem = f"its entry {last.index} is of term {_term_at(start, last.index)}, the snapshot's is of {last.term}"
    else:
        return False

    # The log does not have the snapshot's last entry. That is possible only if the snapshot came from a leader.
    if not manifest.installed:
        raise StorageCorrupt(log, 0, problem, start.purged.index + 1, max(start.last.index, last.index))
    return True


def check_owner(identity: Identity, manifest: Manifest | None, configs: Iterable[Entry] = ()) -> None:
    """Check that a snapshot and the log belong to the same member of the same cluster.

    The snapshot must list this member with its incarnation. A snapshot without the member may have been taken before
    the member was added, so it is accepted unless the log contradicts it.

    :param manifest: the newest snapshot, or None if there is none.
    :param configs: the log's configuration entries; only the committed ones if the log has to be reset.
    :raises WrongIdentity: if the snapshot belongs to another member or cluster.
    """
    if manifest is None:
        return
    last = manifest.point.last
    saved = manifest.point.membership
    path = f"snap/{last.index}-{last.term}"

    member = saved.members.get(identity.node_id)
    if member is not None:
        if member.incarnation != identity.incarnation:
            raise WrongIdentity(path, "incarnation", identity.incarnation.hex(), member.incarnation.hex())
        return

    for entry in configs:
        logged = Membership.decode(entry.payload)
        if entry.index <= last.index:
            is_same_cluster = _may_follow(saved, logged)
        else:
            is_same_cluster = _may_follow(logged, saved)
        if not is_same_cluster:
            raise WrongIdentity(path, "cluster", f"the members that entry {entry.index} of the log has", "others")


def _may_follow(later: Membership, earlier: Membership) -> bool:
    """Return whether one cluster can have had the configuration ``earlier``, and then ``later``.

    Each earlier member must either still be there with the same incarnation, or have been removed, which leaves a
    tombstone for its id.
    """
    incarnations = {node_id: member.incarnation for node_id, member in later.members.items()}
    return all(
        node_id in later.tombstones or incarnations.get(node_id) == member.incarnation
        for node_id, member in earlier.members.items()
    )


def log_has(start: RecoveredState, entry: LogId) -> bool:
    """Return whether the log has an entry, or begins right after it."""
    return start.purged.index <= entry.index <= start.last.index and _term_at(start, entry.index) == entry.term


def _term_at(start: RecoveredState, index: int) -> int:
    if index == start.purged.index:
        return start.purged.term
    firsts = [first for first, _ in start.terms]
    _, term = start.terms[bisect_right(firsts, index) - 1]
    return term
