"""Recovery from the loss of a majority: plans a new cluster from the survivors, and applies the plan to a directory.

docs/disaster.rst explains why no entry that a survivor knows as committed is lost, and why only the base can become the
first leader of the new cluster.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import Any

from .._encoding import _cbor
from ..errors import CannotRecover
from ..raft import (
    MAX_TERM,
    NEW_CLUSTER,
    Entry,
    EntryKind,
    HardState,
    LogId,
    LogWrite,
    Membership,
    RecoveredState,
    has_quorum,
)
from ..storage.consistency import log_needs_reset
from ..storage.files import IFileSystem
from ..storage.interfaces import Identity, Manifest
from ..storage.log._writer import LogWriter
from ..storage.log.recovery import Layout
from .inspect_log import examine_log, start_of
from .inspect_snapshots import list_snapshots
from .survivors import Survey, digest_of

__all__ = ["RecoveryPlan", "join_new_cluster", "plan_recovery"]

_FORMAT = 1
_FEW_TERMS = 1 << 32
"""With fewer terms left than this, a cluster's terms count as exhausted."""
_SEGMENT_BYTES = 256 << 10
_RECORD_BYTES = 64 << 10


@dataclass(frozen=True)
class RecoveryPlan:
    """The plan of a new cluster.

    :param new_cluster: the id of the new cluster.
    :param survivors: the surveys of its members.
    :param base: the id of the survivor whose log the new cluster continues.
    :param lost: the ids of the old cluster's members that can never return.
    :param term: the term in which every survivor starts, without a vote. It is higher than that of any entry.
    :param entries: the entries to append to the base's log: an audit entry and the configuration. Empty if the healthy
        survivors are a majority and the cluster has only run out of terms; its logs and configuration are then kept.
    """

    new_cluster: bytes
    survivors: tuple[Survey, ...]
    base: int
    lost: tuple[int, ...]
    term: int
    entries: tuple[Entry, ...]

    @property
    def old_cluster(self) -> bytes:
        """The cluster that lost its majority."""
        return self.survivors[0].identity.cluster_id

    @property
    def membership(self) -> Membership:
        """The new configuration."""
        return Membership.decode(self.entries[1].payload) if self.entries else self.of_base.membership

    @property
    def of_base(self) -> Survey:
        """The survey of the base."""
        return self.of(self.base)

    def of(self, node_id: int) -> Survey:
        """Return the survey of a survivor."""
        return next(each for each in self.survivors if each.node_id == node_id)

    def replaced(self, node_id: int) -> tuple[int, int] | None:
        """Return the first and last index of a survivor's entries that the base lacks; None if it has all of them.

        Entries with the same index and term are identical (Raft paper, §5.3), so comparing terms is sufficient.
        """
        one, base = self.of(node_id), self.of_base
        at = min(one.last.index, base.last.index)
        while at > max(one.purged.index, base.purged.index) and one.term_at(at) != base.term_at(at):
            at -= 1
        return (at + 1, one.last.index) if at < one.last.index else None

    def identity_of(self, node_id: int) -> Identity:
        """Return a survivor's identity in the new cluster."""
        old = self.of(node_id).identity
        # Without a majority of the others, nobody could complete a repaired log.
        repair = b"" if self.entries else old.repair
        return replace(old, cluster_id=self.new_cluster, repair=repair, former=(*old.former, old.cluster_id))

    def to_json(self) -> str:
        """Return the plan as the contents of a file."""
        body = {
            "format": _FORMAT,
            "new_cluster": self.new_cluster.hex(),
            "survivors": [each.to_plain() for each in self.survivors],
            "base": self.base,
            "lost": list(self.lost),
            "term": self.term,
            "entries": [entry.raw.hex() for entry in self.entries],
        }
        return json.dumps({"recovery_plan": body, "sha256": digest_of(body)}, indent=1) + "\n"

    @classmethod
    def from_json(cls, text: str) -> RecoveryPlan:
        """Read a plan that :meth:`to_json` has written.

        :raises ValueError: if the text is not a plan, or was changed.
        """
        try:
            document = json.loads(text)
            body = document["recovery_plan"]
            if document["sha256"] != digest_of(body) or body["format"] != _FORMAT:
                raise ValueError("it was changed, or is from another version")
            entries = tuple(Entry.decode(bytes.fromhex(raw)) for raw in body["entries"])
            if len(entries) not in (0, 2):
                raise ValueError("it is not a recovery plan")
            survivors = tuple(Survey.from_plain(each) for each in body["survivors"])
            new_cluster = bytes.fromhex(body["new_cluster"])
            return cls(new_cluster, survivors, body["base"], tuple(body["lost"]), body["term"], entries)
        except (KeyError, TypeError, RecursionError) as error:
            raise ValueError(f"it is not a recovery plan: {error!r}") from error


def plan_recovery(
    survivors: Sequence[Survey],
    lost: frozenset[int],
    *,
    new_cluster: bytes,
    time_ms: int,
    tool: str,
    repaired: bool = False,
) -> RecoveryPlan:
    """Plan a new cluster from the survivors.

    The base must have every entry that any survivor knows as committed. Among the survivors that do, the base is the
    one with the highest last term and then index, as in an election (Raft paper, §5.4.1). The highest last term alone
    is not sufficient: it may be that of a leader without a majority, whose log lacks entries that were committed in an
    earlier term (§5.4.2, figure 8).

    If the healthy survivors are a majority, nothing is lost, and a new cluster is only created if the old one has run
    out of terms. It continues with the same logs and the same configuration.

    :param lost: the lost members. Every member that is not a survivor must be named.
    :param new_cluster: the id of the new cluster, 16 random bytes.
    :param time_ms: the wall-clock time in ms since 1970, for the state machine's ``on_new_cluster``.
    :param tool: the name of the tool, for the audit entry.
    :param repaired: accept survivors whose log was repaired, and which may lack entries that they had acknowledged.
    :raises CannotRecover: if a new cluster is impossible, unsafe or unnecessary.
    """
    if not survivors:
        raise CannotRecover("there is no survivor")
    _check_same_cluster(survivors)
    base = _base_of(survivors)
    old = base.membership
    ids = {each.node_id for each in survivors}
    _check_members(survivors, old)
    _check_lost(survivors, old, lost)
    term = max(each.last.term for each in survivors) + 1
    if term >= MAX_TERM:
        raise CannotRecover("there is an entry of the highest possible term; make a new cluster from a backup")
    ordered = tuple(sorted(survivors, key=lambda each: each.node_id))
    gone = tuple(sorted(lost))
    if _has_healthy_majority(survivors, base):
        return RecoveryPlan(new_cluster, ordered, base.node_id, gone, term, ())
    _check_marks(survivors, repaired)
    _check_others(survivors, base)
    tombstones = old.tombstones.union(lost, *(each.membership.tombstones for each in survivors))
    membership = Membership(
        voters=frozenset(ids),
        members={each: old.members[each] for each in sorted(ids)},
        tombstones=tombstones - ids,
        levels=old.levels.for_new_cluster(),
        schema=old.schema,
    )
    first = base.last.index + 1
    audit = _audit(survivors, base, lost, new_cluster, time_ms, tool)
    entries = (
        Entry.make(first, term, EntryKind.NOOP, NEW_CLUSTER + audit, time_ms, base.elapsed_ms),
        Entry.make(first + 1, term, EntryKind.CONFIG, membership.encode(), time_ms, base.elapsed_ms),
    )
    return RecoveryPlan(new_cluster, ordered, base.node_id, gone, term, entries)


def _base_of(survivors: Sequence[Survey]) -> Survey:
    knows = max(survivors, key=lambda each: each.committed)
    position = knows.committed, knows.term_at(knows.committed)
    able = [each for each in survivors if (position[0], each.term_at(position[0])) == position]
    return max(able, key=lambda each: (each.last, each.committed, -each.node_id))


def _check_same_cluster(survivors: Sequence[Survey]) -> None:
    ids = [each.node_id for each in survivors]
    twice = {each for each in ids if ids.count(each) > 1}
    if twice:
        raise CannotRecover(f"more than one directory belongs to node {_listed(twice)}")
    clusters = {each.identity.cluster_id for each in survivors}
    if clusters == {b""}:
        raise CannotRecover("they belong to no cluster yet")
    for each in survivors:
        if clusters & set(each.identity.former):
            raise CannotRecover(
                f"node {each.node_id} already belongs to a new cluster that others were to join: an earlier recovery "
                "was not finished; apply its plan to the remaining directories"
            )
    if len(clusters) != 1:
        raise CannotRecover("they belong to different clusters: " + ", ".join(sorted(each.hex() for each in clusters)))


def _check_members(survivors: Sequence[Survey], old: Membership) -> None:
    if not old.members:
        raise CannotRecover("the survivors have no configuration: nothing was ever committed, or it was lost")
    for each in survivors:
        member = old.members.get(each.node_id)
        if member is None:
            raise CannotRecover(f"node {each.node_id} is not a member of the cluster; leave it out")
        if member.incarnation != each.identity.incarnation:
            raise CannotRecover(
                f"node {each.node_id} has another incarnation than the member: its data was replaced; leave it out"
            )


def _check_lost(survivors: Sequence[Survey], old: Membership, lost: frozenset[int]) -> None:
    ids = {each.node_id for each in survivors}
    known = set(old.members).union(*(each.membership.members for each in survivors))
    missing = known - ids - old.tombstones
    members = ", ".join(
        f"{each} ({old.members[each].name})" if each in old.members else str(each) for each in sorted(missing)
    )
    if lost & ids:
        raise CannotRecover(f"node {_listed(lost & ids)} cannot be both a survivor and lost")
    if lost & old.tombstones:
        raise CannotRecover(
            f"the ids {_listed(lost & old.tombstones)} were already removed from cluster "
            f"{survivors[0].identity.cluster_id.hex()}, by an operator or by an earlier recovery. If that recovery "
            f"was interrupted, apply its plan again. Besides the survivors, the members are: {members or 'none'}"
        )
    if lost != missing:
        raise CannotRecover(
            f"besides the survivors, the members of the cluster are: {members or 'none'}; named as lost: "
            f"{_listed(lost) or 'none'}"
        )


def _check_marks(survivors: Sequence[Survey], repaired: bool) -> None:
    marked = [each.node_id for each in survivors if each.identity.repair]
    if marked and not repaired:
        raise CannotRecover(
            f"the log of node {_listed(marked)} was repaired, and may lack entries that the node had acknowledged; "
            "leave the node out and name it as lost, or allow it explicitly if its data is needed"
        )


def _has_healthy_majority(survivors: Sequence[Survey], base: Survey) -> bool:
    """Return whether the healthy survivors are a majority, and the cluster has only run out of terms.

    :raises CannotRecover: if they are a majority and there are terms left, so that no recovery is needed.
    """
    able = {each.node_id for each in survivors if not each.identity.repair}
    if not has_quorum(base.membership, able):
        return False
    if max(each.state.term for each in survivors) <= MAX_TERM - _FEW_TERMS:
        raise CannotRecover(
            f"the healthy survivors ({_listed(able)}) are a majority of the voters "
            f"({_listed(base.membership.all_voters)}): nothing is lost. Start them, and remove the lost members from "
            "the running cluster (DELETE /v1/members/ID)"
        )
    return True


def _check_others(survivors: Sequence[Survey], base: Survey) -> None:
    others = {each.node_id for each in survivors} - {base.node_id}
    for each in survivors:
        # A member uses the old configuration until it has received the new one from the base.
        if each is not base and has_quorum(each.membership, others):
            raise CannotRecover(
                f"without the base, node {base.node_id}, the other survivors would be a majority in the configuration "
                f"that node {each.node_id} has; leave one of them out, and name it as lost"
            )


def _audit(
    survivors: Sequence[Survey], base: Survey, lost: frozenset[int], new_cluster: bytes, time_ms: int, tool: str
) -> bytes:
    return _cbor.dumps(
        {
            "recovery": _FORMAT,
            "time_ms": time_ms,
            "tool": tool,
            "old_cluster": base.identity.cluster_id,
            "new_cluster": new_cluster,
            "base": base.node_id,
            "survivors": [
                {
                    "id": each.node_id,
                    "term": each.last.term,
                    "index": each.last.index,
                    "committed": each.committed,
                    "repair": each.identity.repair,
                }
                for each in sorted(survivors, key=lambda each: each.node_id)
            ],
            "lost": sorted(lost),
        }
    )


def _listed(ids: Any) -> str:
    return ", ".join(map(str, sorted(ids)))


def join_new_cluster(
    files: IFileSystem, directory: str, snapshots: str, plan: RecoveryPlan, random_bytes: Callable[[int], bytes]
) -> bool:
    """Move a survivor's directory to the new cluster; return False if this was already done.

    The identity changes first: from then on, no member of the old cluster can talk to this one, and the node does not
    start. Then the log continues in a segment of the new cluster, which begins with the new term and no vote, and the
    base appends its two entries in a single record. The operation can be interrupted at any point and repeated.

    :param random_bytes: generates the salt of a segment.
    :raises CannotRecover: if the directory does not match the plan.
    :raises StorageLocked: if the node is running.
    :raises NoLog: if there is no log.
    """
    manifest = _newest(files, snapshots)
    identity, found = examine_log(files, directory)
    # Check before changing anything, and again below when the directory is locked.
    _is_done(identity, found.index.active.header.cluster_id, start_of(found.index), manifest, plan)
    layout = Layout(directory)
    reserve = layout.reserve
    writer = LogWriter(
        files, layout, identity.node_id, random_bytes, _SEGMENT_BYTES,
        # Keep the size of the node's reserve, which depends on its configuration.
        files.size(reserve) if files.exists(reserve) else _SEGMENT_BYTES, _RECORD_BYTES, 0,
    )  # fmt: skip
    try:
        identity, start = writer.open()
        moved = writer.cluster_id == plan.new_cluster
        done = _is_done(identity, writer.cluster_id, start, manifest, plan)
        state = start.hard_state if moved else HardState(plan.term, 0, start.hard_state.commit)
        writer.move(plan.identity_of(identity.node_id), state)
        if not done and identity.node_id == plan.base and plan.entries:
            state = state._replace(commit=plan.entries[-1].index)
            writer.commit([LogWrite(reset=_reset_of(start, manifest), entries=plan.entries, hard_state=state)])
    except BaseException:
        writer.close(False)
        raise
    writer.close(True)
    return not done


def _newest(files: IFileSystem, snapshots: str) -> Manifest | None:
    found, _ = list_snapshots(files, snapshots)
    return found[-1].manifest if found else None


def _is_done(
    identity: Identity, cluster_id: bytes, start: RecoveredState, manifest: Manifest | None, plan: RecoveryPlan
) -> bool:
    """Return whether a directory already belongs to the new cluster; if not, check that it matches the plan.

    :param cluster_id: the cluster of the newest segment.
    """
    known = [each.node_id for each in plan.survivors]
    if identity.node_id not in known:
        raise CannotRecover(f"node {identity.node_id} is not one of the survivors {_listed(known)}")
    mine, there = plan.of(identity.node_id), plan.identity_of(identity.node_id)
    if identity not in (mine.identity, there):
        raise CannotRecover(f"the identity in the directory is not that of node {mine.node_id} in the plan")
    moved = cluster_id == plan.new_cluster
    lacks_entries = mine.node_id == plan.base and plan.entries and start.last.index < plan.entries[-1].index
    if moved and not lacks_entries:
        return True  # the node may have run since then
    reset = _reset_of(start, manifest)
    found = (start.last, start.purged) if reset is None else (reset, reset)
    # Until the base has its entries, no quorum exists in the new cluster. So only its term and vote can have changed.
    if found != (mine.last, mine.purged) or (start.hard_state != mine.state and not moved):
        raise CannotRecover(
            f"node {mine.node_id} has run since the plan was made. Make a new plan; or, if the base (node {plan.base}) "
            "already belongs to the new cluster, treat this node as lost and continue without it"
        )
    return False


def _reset_of(start: RecoveredState, manifest: Manifest | None) -> LogId | None:
    """Return the position to reset the log to, if a crash has prevented the reset to a received snapshot."""
    return manifest.point.last if manifest is not None and log_needs_reset(start, manifest) else None
