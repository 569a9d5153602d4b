"""Plans a repair: finds what is intact in a damaged data directory, and decides what to keep. Nothing is written."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from ..errors import CannotRepair, NoLog, StorageCorrupt, StorageError, WrongIdentity
from ..raft import NO_LOG, HardState, LogId, Membership, SnapshotPoint
from ..storage.consistency import check_owner, log_needs_reset
from ..storage.files import IFileSystem
from ..storage.interfaces import Identity
from ..storage.log.identity import IDENTITY_NAME, read_identity
from ..storage.log.index import LogIndex
from ..storage.log.recovery import Layout
from ..storage.log.run_ids import read_run_ids
from ..storage.log.scan import walk_entries
from ..storage.log.segment import SEGMENT_HEADER, NewerFormat, decode_header
from ._repair_runs import Run, Traces, find_runs
from .inspect_log import SegmentFile, list_segments, start_of
from .inspect_snapshots import SnapshotFile, list_snapshots, verify_parts

__all__ = ["RepairPlan", "plan_repair"]

_Counter = Callable[[int], None]


@dataclass(frozen=True)
class RepairPlan:
    """The plan of a repair: what it keeps, and what it moves to the quarantine.

    :param identity: the identity of the directory's owner.
    :param identity_damaged: whether the identity file is damaged, so that the identity was read from the segments.
    :param snapshot: the newest intact snapshot.
    :param run: the segments to keep. For a resumed run, their entries are instead copied to a new log after the
        snapshot. None if the new log starts empty after the snapshot.
    :param last: the position of the log's end after the repair.
    :param state: term, vote and commit index after the repair, if the log has to be rewritten.
    :param purge: the position up to which the log is purged because of damage before it; None if it is not.
    :param traces: the highest values found in any valid record.
    :param damage: the damage after ``last``, and all other damage.
    :param dropped: segment files that are removed completely.
    :param cut: the segment file of which only the first part is kept; empty if there is none.
    :param snapshots: damaged snapshots, and foreign items in their directory.
    :param marks: whether the node may lose data that it has acknowledged, so that its identity has to be marked.
    :param membership: the configuration in effect; None if it is lost.
    """

    identity: Identity
    identity_damaged: bool
    snapshot: SnapshotFile | None
    run: Run | None
    last: LogId
    state: HardState
    purge: LogId | None
    traces: Traces
    damage: tuple[StorageError, ...]
    dropped: tuple[str, ...]
    cut: str
    snapshots: tuple[SnapshotFile, ...]
    marks: bool
    membership: Membership | None

    @property
    def rewrites_log(self) -> bool:
        """Whether segments have to be changed."""
        return bool(self.cut or self.dropped or self.run is None)

    @property
    def sole_voter(self) -> bool:
        """Whether the node is the only voter, according to its own data."""
        return self.membership is not None and self.membership.all_voters == {self.identity.node_id}

    @property
    def needed(self) -> bool:
        """Whether there is any damage to repair."""
        return bool(self.damage)

    @property
    def point(self) -> SnapshotPoint | None:
        """The position of the newest intact snapshot, with its configuration and time."""
        manifest = None if self.snapshot is None else self.snapshot.manifest
        return None if manifest is None else manifest.point


def plan_repair(
    files: IFileSystem,
    directory: str,
    snapshots: str,
    cluster_id: bytes = b"",
    advance: _Counter = lambda _size: None,
) -> RepairPlan:
    """Read the whole data directory, and plan the repair.

    The log keeps the newest run of segments that continues the newest intact snapshot, up to the first damage in the
    run. If there is no such run, the new log starts empty after the snapshot.

    :param snapshots: the directory of the state machine.
    :param cluster_id: the id of the cluster, for a damaged identity if no segment has the id.
    :param advance: called with the size of each segment and snapshot part after reading it.
    :raises NoLog: if there is no log.
    :raises CannotRepair: if a repair would not help, or needs information that is missing.
    :raises WrongIdentity: if a file has a later format, or the snapshots belong to another cluster.
    """
    return _Planner(files, directory, snapshots, cluster_id, advance).plan()


class _Planner:
    def __init__(
        self, files: IFileSystem, directory: str, snapshots: str, cluster_id: bytes, advance: _Counter
    ) -> None:
        self._files = files
        self._layout = Layout(directory)
        self._snapshots_at = snapshots
        self._cluster_id = cluster_id
        self._advance = advance
        self._damage: list[StorageError] = []
        self._bad: list[tuple[int, StorageError]] = []
        self._traces = Traces()

    def plan(self) -> RepairPlan:
        listed = list_segments(self._files, self._layout.directory)
        self._refuse_newer(listed)
        identity, identity_damaged = self._identity(listed)
        self._run_ids()
        good = self._own_segments(listed, identity)
        newest = max((each.seq for each in listed), default=0)
        runs = find_runs(self._files, good, newest, self._traces, self._advance)
        snapshot, bad_snapshots = self._snapshots()
        check_owner(identity, None if snapshot is None else snapshot.manifest)
        self._require_snapshots(runs, snapshot)
        run = self._choose(runs, snapshot)
        purge = self._purge(run, snapshot)
        in_log = self._log_damage(listed, runs, run, purge, snapshot)
        whole = run is not None and run.damage is None
        marks = identity_damaged or not whole or (run is not None and self._is_contradicted(run, purge))
        kept = set(run.paths) if run is not None and not run.resumed else set()
        dropped = tuple(each.path for each in listed if each.path not in kept) if in_log else ()
        cut = run.paths[-1] if run is not None and run.paths[-1] in kept and (run.damage or purge is not None) else ""
        last, state = self._end(run, snapshot, identity, marks)
        return RepairPlan(
            identity, identity_damaged, snapshot, run, last, state, purge, self._traces, (*self._damage, *in_log),
            dropped, cut, tuple(bad_snapshots), marks, self._membership(run, snapshot, bad_snapshots),
        )  # fmt: skip

    # The identity

    def _refuse_newer(self, listed: list[SegmentFile]) -> None:
        for each in listed:
            if each.header is None and each.size >= SEGMENT_HEADER:
                try:
                    decode_header(self._files.read(each.path, 0, SEGMENT_HEADER))
                except NewerFormat as error:
                    raise WrongIdentity(each.path, "format version", "1", str(error.version)) from None
                except ValueError:
                    continue

    def _identity(self, listed: list[SegmentFile]) -> tuple[Identity, bool]:
        files, directory = self._files, self._layout.directory
        try:
            identity = read_identity(files, directory)
        except StorageCorrupt as damage:
            self._damage.append(damage)
        else:
            if identity is not None:
                return identity, False
            missing = f"{directory}/{IDENTITY_NAME}"
            self._damage.append(StorageCorrupt(missing, 0, "the identity is missing"))
            if not any(each.header and self._holds_records(each) for each in listed):
                raise NoLog(f"{directory} holds no log")
        return self._from_segments(listed), True

    def _run_ids(self) -> None:
        try:
            read_run_ids(self._files, self._layout.directory)
        except StorageCorrupt as damage:
            self._damage.append(damage)

    def _holds_records(self, each: SegmentFile) -> bool:
        return bool(self._files.read(each.path, SEGMENT_HEADER, each.size).strip(b"\0"))

    def _from_segments(self, listed: list[SegmentFile]) -> Identity:
        """Return the identity according to the headers of the segments."""
        headers = [each.header for each in listed if each.header is not None]
        owners = {header.incarnation for header in headers}
        if len(owners) != 1:
            said = "no segment header is readable" if not owners else "the segments belong to several nodes"
            raise CannotRepair(f"the identity is damaged, and {said}")
        clusters = list(dict.fromkeys(header.cluster_id for header in headers if header.cluster_id))
        # A recovery starts a segment with the new cluster id. If the newest segment is damaged, this id may be missing.
        certain = listed[-1].header is not None
        if clusters and not certain and not self._cluster_id:
            raise CannotRepair(
                "the identity is damaged, and so is the newest segment, which would show whether the cluster was "
                "recovered since; specify the cluster id: GET /v1/status of any other member shows it. If the cluster "
                f"was never recovered, the id is {clusters[-1].hex()}"
            )
        if self._cluster_id and clusters and certain and self._cluster_id != clusters[-1]:
            raise CannotRepair(f"the segments belong to cluster {clusters[-1].hex()}, not {self._cluster_id.hex()}")
        mine = self._cluster_id or (clusters.pop() if clusters else b"")
        if not mine:
            raise CannotRepair(
                "the identity is damaged, and no segment has the cluster id, because the first one is older than the "
                "cluster; specify the id: GET /v1/status of any other member shows it"
            )
        former = tuple(each for each in clusters if each != mine)
        return Identity(headers[-1].node_id, headers[-1].incarnation, mine, former=former)

    def _own_segments(self, listed: list[SegmentFile], identity: Identity) -> list[SegmentFile]:
        """Return the readable segments that belong to this node; record all others as damage."""
        known = (identity.cluster_id, *identity.former)
        good: dict[int, SegmentFile | None] = {}
        foreign = 0
        for each in listed:
            header = each.header
            if header is None or each.problem:
                self._bad.append((each.seq, StorageCorrupt(each.path, 0, each.problem, each.base)))
                continue
            mine = header.incarnation == identity.incarnation
            if not mine or not (header.cluster_id in known or (each.seq == 1 and not header.cluster_id)):
                foreign += 1
                foreigner = StorageCorrupt(each.path, 0, "it belongs to another node or cluster", each.base)
                self._bad.append((each.seq, foreigner))
                continue
            if each.seq in good:
                twin = StorageCorrupt(each.path, 0, f"there is another segment {each.seq}", each.base)
                self._bad.append((each.seq, twin))
            good[each.seq] = None if each.seq in good else each
        found = [each for each in good.values() if each is not None]
        if foreign and not found:
            raise CannotRepair(
                f"the identity is that of node {identity.node_id}, but no segment belongs to this node: the identity "
                "file is from another directory; restore the original one"
            )
        return found

    # The snapshots

    def _snapshots(self) -> tuple[SnapshotFile | None, list[SnapshotFile]]:
        """Return the newest intact snapshot, and all damaged ones."""
        found, _ = list_snapshots(self._files, self._snapshots_at)
        newest: SnapshotFile | None = None
        bad: list[SnapshotFile] = []
        for each in found:
            damage = each.damage or self._verify(each)
            if damage is None:
                newest = each
                continue
            self._damage.append(damage)
            bad.append(each)
        return newest, bad

    def _verify(self, snapshot: SnapshotFile) -> StorageCorrupt | None:
        """Read a snapshot; return its damage, or None."""
        try:
            for size in verify_parts(self._files, snapshot):
                self._advance(size)
        except StorageCorrupt as damage:
            return damage
        return None

    def _require_snapshots(self, runs: list[Run], snapshot: SnapshotFile | None) -> None:
        """Refuse a purged log without a directory of snapshots: the caller may have specified the wrong one."""
        root = f"{self._snapshots_at}/snap"
        if snapshot is None and any(run.index.purged.index for run in runs) and not self._files.exists(root):
            raise CannotRepair(
                f"the log was purged, and {root} does not exist: specify the directory of the snapshots; if they are "
                "lost, create this directory, empty"
            )

    # The log

    def _choose(self, runs: list[Run], snapshot: SnapshotFile | None) -> Run | None:
        """Return the newest run that continues the snapshot, or None."""
        for run in reversed(runs):
            if _continues(run.index, _position(snapshot)):
                return run
            if run.damage is None and self._needs_reset(run, snapshot):
                return run
        return None

    def _log_damage(
        self,
        listed: list[SegmentFile],
        runs: list[Run],
        chosen: Run | None,
        purge: LogId | None,
        snapshot: SnapshotFile | None,
    ) -> list[StorageError]:
        """Return the damage that makes it necessary to rewrite the log.

        Damage before a gap in the sequence is ignored if all entries there were purged. The segments are left from an
        interrupted purge, and are deleted unread when the log is next opened. All segments after the gap matter.
        """
        since = 0
        if chosen is not None and purge is None:
            present = {each.seq for each in listed}
            since = chosen.index.segments[0].header.seq
            while since - 1 in present:
                since -= 1
        found: list[StorageError] = [damage for seq, damage in self._bad if seq >= since]
        for run in runs:
            if run.damage is not None and run.index.active.header.seq >= since:
                found.append(run.damage)
        if not found and (chosen is None or purge is not None):
            found.append(self._mismatch_error(runs, snapshot))
        return found

    def _needs_reset(self, run: Run, snapshot: SnapshotFile | None) -> bool:
        """Return whether a crash has prevented the reset to a received snapshot. Opening the log completes it."""
        index = run.index
        if snapshot is None or index.purged.index < index.needed:
            return False
        try:
            return log_needs_reset(start_of(index), snapshot.manifest, self._layout.wal)
        except StorageCorrupt:
            return False

    def _mismatch_error(self, runs: list[Run], snapshot: SnapshotFile | None) -> StorageCorrupt:
        if not runs:
            return StorageCorrupt(self._layout.wal, 0, "all segments of the log are missing")
        index, path = runs[-1].index, runs[-1].paths[0]
        if index.purged.index < index.needed:
            return StorageCorrupt(path, 0, "the previous segment is missing", index.purged.index + 1, index.needed)
        try:
            log_needs_reset(start_of(index), None if snapshot is None else snapshot.manifest, self._layout.wal)
        except StorageCorrupt as damage:
            return damage
        return StorageCorrupt(path, 0, "the log does not continue the newest snapshot")

    def _purge(self, run: Run | None, snapshot: SnapshotFile | None) -> LogId | None:
        """Return the position up to which a run has to be purged, because entries before it are damaged; or None."""
        if run is None or (run.index.purged.index >= run.index.needed and not run.resumed):
            return None
        return _position(snapshot)

    def _is_contradicted(self, run: Run, purge: LogId | None) -> bool:
        """Return whether a run that starts after damage may lack the last term and vote."""
        state = run.index.state
        known = (state.term, state.voted_for) == (self._traces.term, self._traces.vote)
        return purge is not None and (run.contradicted or not known)

    def _membership(
        self, run: Run | None, snapshot: SnapshotFile | None, bad_snapshots: list[SnapshotFile]
    ) -> Membership | None:
        """Return the configuration in effect, or None if it is lost. A damaged snapshot may have an intact manifest."""
        if run is not None and (configs := run.index.configs()):
            [entry] = walk_entries(self._files, run.index, configs[-1], configs[-1])
            try:
                return Membership.decode(entry.payload)
            except ValueError as error:
                raise CannotRepair(f"the configuration in entry {entry.index} is invalid: {error}") from None
        known = [each.manifest for each in (*bad_snapshots, snapshot) if each is not None and each.manifest is not None]
        return known[-1].point.membership if known else None

    def _end(
        self, run: Run | None, snapshot: SnapshotFile | None, identity: Identity, marks: bool
    ) -> tuple[LogId, HardState]:
        """Return the end of the log, with term, vote and commit index.

        The term is the highest one found anywhere. If the vote in this term may be lost, the node counts as having
        voted for itself, so that it cannot vote for another candidate. The commit index is that of the kept part:
        entries at its end may have been replaced later, so a commit index found after the damage may refer to others.
        """
        traces, last = self._traces, _position(snapshot)
        commit = last.index
        if run is not None:
            if not marks:
                return run.index.last, run.index.state
            last, commit = run.index.last, run.index.state.commit
        term, vote = traces.term, traces.vote
        if max(traces.entry_term, last.term) > term:
            term, vote = max(traces.entry_term, last.term), 0
        return last, HardState(term, vote or (identity.node_id if term else 0), commit)


def _position(snapshot: SnapshotFile | None) -> LogId:
    return NO_LOG if snapshot is None or snapshot.position is None else snapshot.position


def _continues(index: LogIndex, snapshot: LogId) -> bool:
    """Return whether a log has every entry after a snapshot, and the same term at the snapshot's last index."""
    reaches_back = max(index.needed, index.purged.index) <= snapshot.index
    return reaches_back and snapshot.index <= index.last.index and index.term_at(snapshot.index) == snapshot.term
