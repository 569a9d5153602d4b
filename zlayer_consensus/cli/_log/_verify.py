"""``zconsensus log verify``: read and check the whole data directory."""

from __future__ import annotations

from dataclasses import dataclass, replace

from ...errors import ExitCode, StorageCorrupt, StorageError, WrongIdentity
from ...raft import Membership
from ...storage import (
    Findings,
    Identity,
    LogIndex,
    SegmentHeader,
    SnapshotFile,
    full_replay,
    list_segments,
    list_snapshots,
    scan_records,
    verify_parts,
    walk_entries,
)
from .._output import Output, amount
from ._directory import DataDirectory
from ._verdict import Verdict, fit, judge, refusal, show_finding, show_verdict, without_snapshots


def verify(directory: DataDirectory, out: Output) -> ExitCode:
    """Check log and snapshots; return the exit code for the worst problem.

    :raises NoLog: if there is no log.
    """
    directory.require()
    return _Verification(directory, out).run()


@dataclass(frozen=True, slots=True)
class _Part:
    """A segment to verify.

    :param following: the next segment's header; None if it is the newest.
    """

    path: str
    header: SegmentHeader
    following: SegmentHeader | None


def _severity(verdict: Verdict) -> tuple[int, bool]:
    """Return the sort key of a finding, by which worse ones sort higher."""
    return ("clean", "torn", "rot", "unreadable").index(verdict.verdict), verdict.opening == "refuses"


class _Verification:
    def __init__(self, directory: DataDirectory, out: Output) -> None:
        self._directory = directory
        self._out = out
        self._seen: set[tuple[str, int]] = set()
        self._worst: Verdict | None = None
        self._checked = 0
        self._refused = False
        self._broken_snapshots = False

    def run(self) -> ExitCode:
        """Check the log, the snapshots, and whether the two match."""
        identity, found, opening = judge(self._directory)
        if identity is not None:
            self._good(
                "identity", "identity", f"node {identity.node_id}, cluster {identity.cluster_id.hex() or 'none'}"
            )
        self._refused = found is None
        if opening.exit_code is not ExitCode.OK:
            self._finding(opening)
        else:
            self._good("opening", "wal", "the log would open")
        intact = self._segments(self._parts(found))
        if found is not None and intact:
            with self._directory.purging(self._out.note):
                self._configurations(found.index)
        if self._directory.unseen_snapshots:
            verdict = without_snapshots(self._directory, self._worst or opening)
        else:
            self._snapshots()
            if found is not None and identity is not None and not self._broken_snapshots:
                self._fit(identity)
            verdict = self._worst or opening
        show_verdict(self._out, verdict, findings=len(self._seen), checked=self._checked)
        return verdict.exit_code

    def _good(self, what: str, file: str, detail: str) -> None:
        self._checked += 1
        fields = {"what": what, "file": file, "ok": True, "detail": detail}
        self._out.put("check", fields, lambda: f"{self._out.good('OK ')} {file}  {detail}")

    def _finding(self, verdict: Verdict) -> None:
        """Report a problem, once for each file and offset."""
        place = verdict.file, -1 if verdict.offset is None else verdict.offset
        if place in self._seen:
            return
        self._seen.add(place)
        if self._worst is None or _severity(verdict) > _severity(self._worst):
            self._worst = verdict
        show_finding(self._out, verdict)

    # The log

    def _parts(self, found: Findings | None) -> list[_Part]:
        """Return the segments that a start does not read in full, or all segments if it would refuse."""
        if found is None:
            listed = list_segments(self._directory.files, self._directory.path)
            headers = [(each.path, each.header) for each in listed if each.header is not None]
        else:
            headers = [(each.path, each.header) for each in found.index.segments]
        parts = []
        for at, (path, header) in enumerate(headers):
            following = headers[at + 1][1] if at + 1 < len(headers) else None
            if following is not None and following.seq != header.seq + 1:
                following = None
            if found is None and following is not None and self._awaits_seal(headers, at):
                following = None
            parts.append(_Part(path, header, following))
        if found is not None:
            # Opening the log replays the newest segment, and one whose seal is missing.
            unsealed = found.unsealed[0].path if found.unsealed is not None else ""
            for part in parts:
                if part.following is None or part.path == unsealed:
                    self._good("segment", self._directory.name(part.path), "all records, read when opening the log")
            parts = [part for part in parts if part.following is not None and part.path != unsealed]
        return parts

    def _awaits_seal(self, headers: list[tuple[str, SegmentHeader]], at: int) -> bool:
        """Return whether a segment may lack its seal, because the next one is the newest and still empty."""
        path, header = headers[at + 1]
        return at + 2 == len(headers) and next(scan_records(self._directory.files, path, header), None) is None

    def _segments(self, parts: list[_Part]) -> bool:
        before: LogIndex | None = None
        intact = True
        with self._out.progress(sum(part.header.size for part in parts), "verifying segments") as advance:
            for part in parts:
                before = self._segment(part, before)
                intact = intact and before is not None
                advance(part.header.size)
        return intact

    def _segment(self, part: _Part, before: LogIndex | None) -> LogIndex | None:
        name = self._directory.name(part.path)
        try:
            index, tail = full_replay(self._directory.files, part.path, part.header, part.following, before)
        except StorageError as error:
            # A purged segment may be reused as the reserve, and overwritten, while it is still being read.
            if self._directory.is_gone(part.path):
                self._out.note(f"{name} was purged meanwhile")
            elif isinstance(error, StorageCorrupt):
                verdict = refusal(self._directory, error)
                self._finding(verdict if self._refused else replace(verdict, opening="opens"))
            else:
                raise
            return None
        if not tail.torn_end:
            self._good("segment", name, f"all records, log ends at {index.last.index}")
        return index

    def _configurations(self, index: LogIndex) -> None:
        """Decode every configuration entry, as the node does when it starts."""
        count = 0
        for at in index.configs():
            for entry in walk_entries(self._directory.files, index, at, at):
                try:
                    Membership.decode(entry.payload)
                except ValueError as error:
                    segment = index.find(at)
                    path = segment.path if segment is not None else self._directory.layout.wal
                    reason = f"the configuration in entry {at} is invalid: {error}"
                    self._finding(refusal(self._directory, StorageCorrupt(path, 0, reason, at, at)))
                else:
                    count += 1
        self._good("configurations", "wal", f"{amount(count, 'configuration')} decoded")

    # Snapshots

    def _snapshots(self) -> None:
        """Verify all snapshots."""
        snapshots, _ = list_snapshots(self._directory.files, self._directory.snapshots)
        for at, each in enumerate(snapshots):
            is_newest = at == len(snapshots) - 1
            damage = each.damage or self._read_parts(each)
            if damage is None:
                continue
            verdict = refusal(self._directory, damage)
            self._broken_snapshots = self._broken_snapshots or is_newest
            # A start opens the newest snapshot only, which may be one whose name is damaged.
            self._finding(verdict if is_newest or each.position is None else replace(verdict, opening="opens"))

    def _read_parts(self, each: SnapshotFile) -> StorageCorrupt | None:
        assert each.manifest is not None
        try:
            with self._out.progress(each.manifest.size, "verifying snapshot") as advance:
                for size in verify_parts(self._directory.files, each):
                    advance(size)
        except StorageError as error:
            if self._directory.is_gone(each.path):
                self._out.note(f"{self._directory.name(each.path)} was removed meanwhile")
                return None
            if isinstance(error, StorageCorrupt):
                return error
            raise
        detail = f"manifest and {amount(len(each.manifest.parts), 'part')}, {each.manifest.size:,} bytes"
        self._good("snapshot", self._directory.name(each.path), detail)
        return None

    def _fit(self, identity: Identity) -> None:
        """Check that the log continues the newest snapshot, and that both belong to the same member."""
        try:
            yields, manifest = fit(self._directory, identity)
        except (StorageCorrupt, WrongIdentity) as error:
            self._finding(refusal(self._directory, error))
            return
        if manifest is None:
            detail = "there is no snapshot, and the log starts at entry 1"
        elif yields:
            detail = f"the log ends before the installed snapshot {manifest.point.last}; a start resets the log to it"
        else:
            detail = f"the log continues the snapshot at {manifest.point.last.index}"
        self._good("log and snapshot", "snap", detail)
