"""``zconsensus log stat``: summarises a data directory. It reads little more than headers and seals."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from ...errors import ExitCode, StorageCorrupt, StorageError, StorageFailed, WrongIdentity
from ...raft import Entry
from ...storage import (
    FORMAT_VERSION,
    IDENTITY_NAME,
    Findings,
    Identity,
    LogIndex,
    Segment,
    SetState,
    SnapshotFile,
    list_segments,
    list_snapshots,
    read_identity,
    scan_records,
    walk_entries,
    walk_payload,
)
from .._output import Output, amount, at_time, passed, printable
from ._directory import DataDirectory
from ._dump import segment_fields, segment_text
from ._payload import describe_membership, plain_membership
from ._verdict import Verdict, fit, judge, refusal, show_verdict, without_snapshots

_HARD_STATE_AT = 120
"""Offset of term, vote and commit in a segment's header."""
_RUNS_SHOWN = 8


def stat(directory: DataDirectory, out: Output) -> ExitCode:
    """Print the summary; return the exit code for the directory's condition.

    :raises NoLog: if there is no log.
    """
    directory.require()
    identity, found, verdict = judge(directory)
    _identity(directory, out, identity)
    if found is not None:
        damage = _contents(directory, out, found)
        if damage is not None:
            # A start of the node does not read this part.
            verdict = replace(refusal(directory, damage), opening=verdict.opening)
    else:
        _show_bare_segments(directory, out)
    if directory.unseen_snapshots:
        verdict = without_snapshots(directory, verdict)
    else:
        broken = _snapshots(directory, out)
        if broken is not None and verdict.exit_code in (ExitCode.OK, ExitCode.HARMLESS):
            verdict = broken
        elif identity is not None and found is not None:
            try:
                fit(directory, identity)
            except (StorageCorrupt, WrongIdentity) as error:
                verdict = refusal(directory, error)
    _other_files(directory, out, found)
    show_verdict(out, verdict)
    return verdict.exit_code


def _contents(directory: DataDirectory, out: Output, found: Findings) -> StorageCorrupt | None:
    """Print the content of a log that can be opened; return the first damage that this finds."""
    with directory.purging(out.note):
        _hard_state(directory, out, found.index)
    damage = _log(directory, out, found.index)
    _show_segments(directory, out, found)
    return damage


def _identity(directory: DataDirectory, out: Output, identity: Identity | None) -> None:
    state = "bad"
    if identity is None:
        try:
            identity = read_identity(directory.files, directory.path)
        except StorageFailed:
            state = "unreadable"
        except StorageError:
            pass
    fields: dict[str, Any] = {"directory": directory.path, "running": directory.running}
    running = {True: "running", False: "stopped", None: "running or stopped, which cannot be seen"}[directory.running]
    if identity is None:
        text = out.bad("BAD" if state == "bad" else "not readable")
        out.put("identity", {**fields, "identity": state}, f"{out.heading('identity')}  {text}, {running}")
        return
    cluster = identity.cluster_id.hex()
    incarnation = identity.incarnation.hex()
    fields |= {
        "identity": "ok",
        "node_id": identity.node_id,
        "name": identity.name,
        "incarnation": incarnation,
        "cluster_id": cluster,
    }
    called = f" ({identity.name})" if identity.name else ""
    lines = [
        f"{out.heading('identity')}  node {identity.node_id}{called}, {running}",
        f"  cluster      {cluster or 'none yet'}",
        f"  incarnation  {incarnation}",
        f"  format       {FORMAT_VERSION}",
    ]
    out.put("identity", {**fields, "format": FORMAT_VERSION}, "\n".join(lines))


def _hard_state(directory: DataDirectory, out: Output, index: LogIndex) -> None:
    path, offset, origin = _origin(directory, index.active)
    term, vote, commit = index.state
    file = directory.name(path)
    fields = {"term": term, "vote": vote, "commit": commit, "file": file, "offset": offset, "from": origin}
    out.put(
        "hard_state",
        fields,
        f"{out.heading('hard state')}  term {term}, vote {vote or 'none'}, commit {commit}\n"
        f"  from {'the segment header' if origin == 'header' else 'the record'} at offset {offset} of {file}",
    )


def _origin(directory: DataDirectory, active: Segment) -> tuple[str, int, str]:
    """Return where term, vote and commit were last written: the file, the offset, and ``header`` or ``record``."""
    place = active.path, _HARD_STATE_AT, "header"
    for record in scan_records(directory.files, active.path, active.header, again=directory.should_reread):
        # A running node may have appended more since the log was examined.
        if record.offset >= active.end or record.header is None or record.payload is None:
            break
        if record.payload and any(isinstance(each, SetState) for each in walk_payload(record.payload)):
            place = active.path, record.offset, "record"
    return place


def _log(directory: DataDirectory, out: Output, index: LogIndex) -> StorageCorrupt | None:
    """Print the log's range, terms and times; return damage of its oldest or newest entry."""
    first = index.purged.index + 1
    last = index.last
    runs = index.terms()
    count = last.index - index.purged.index
    oldest: Entry | None = None
    newest: Entry | None = None
    damage: StorageCorrupt | None = None
    try:
        with directory.purging(out.note):
            if count:
                [oldest] = walk_entries(directory.files, index, first, first)
                [newest] = walk_entries(directory.files, index, last.index, last.index)
    except StorageCorrupt as error:
        damage = error
    fields = {
        "first": first if count else None,
        "last": last._asdict(),
        "purged": index.purged._asdict(),
        "entries": count,
        "configs": len(index.configs()),
        "committed": index.committed,
        "terms": [list(run) for run in runs],
        "first_time_ms": oldest.time_ms if oldest else None,
        "last_time_ms": newest.time_ms if newest else None,
        "elapsed_ms": newest.elapsed_ms if newest else None,
    }
    if out.as_json:
        out.put("log", fields)
        return damage
    held = f"{amount(count, 'entry')}, {first} to {last.index}" if count else f"no entries after {last.index}"
    out.text(f"{out.heading('log')}  {held}; ends in term {last.term}")
    out.text(f"  purged     up to {index.purged.index} (term {index.purged.term})")
    if oldest and newest:
        if oldest.time_ms:
            out.text(f"  time       {at_time(oldest.time_ms)} to {at_time(newest.time_ms)}")
        elif newest.time_ms:  # the first entry of a cluster has no time
            out.text(f"  time       from the bootstrap to {at_time(newest.time_ms)}")
        out.text(f"  elapsed    {passed(newest.elapsed_ms)} since the cluster was bootstrapped")
    shown = ", ".join(f"{term} from {start}" for start, term in runs[-_RUNS_SHOWN:])
    if shown:
        earlier = f" (and {len(runs) - _RUNS_SHOWN} earlier)" if len(runs) > _RUNS_SHOWN else ""
        out.text(f"  terms      {shown}{earlier}")
    out.text(f"  configs    {len(index.configs())}")
    return damage


def _show_segments(directory: DataDirectory, out: Output, found: Findings) -> None:
    """Print the segments of a log that can be opened, one per line."""
    segments = found.index.segments
    out.text(f"{out.heading('segments')}  {amount(len(segments), 'file')}, no gap between them")
    out.text(f"  {'file':<46} {'first':>9} {'last':>9} {'entries':>9} {'used':>11} {'allocated':>11}")
    for each in segments:
        first = each.first
        last = each.last
        used = each.end + each.seal_bytes
        count = max(0, last - first + 1)
        name = directory.name(each.path)
        fields = {
            "file": name,
            "seq": each.header.seq,
            "first": first if count else None,
            "last": last if count else None,
            "entries": count,
            "used": used,
            "allocated": each.header.size,
            "sealed": each.sealed,
            "chain": f"{each.header.chain:08x}",
            "chain_end": f"{each.chain:08x}",
        }
        shown = (first, last) if count else ("-", "-")
        if each.sealed:
            sealed = "sealed"
        elif each is found.index.active:
            sealed = "active"
        else:
            sealed = "seal missing"
        line = f"  {name:<46} {shown[0]:>9} {shown[1]:>9} {count:>9} {used:>11} {each.header.size:>11}  {sealed}"
        out.put("segment", fields, line)


def _show_bare_segments(directory: DataDirectory, out: Output) -> None:
    """Print the segments of a log that cannot be opened, from their headers."""
    expected = 0
    for each in list_segments(directory.files, directory.path):
        if 0 < expected < each.seq:
            _show_gap(out, expected, each.seq - 1)
        expected = each.seq + 1
        name = directory.name(each.path)
        fields = {**segment_fields(each, name), "problem": each.problem}
        problem = f"  {out.bad(each.problem)}" if each.problem else ""
        out.put("segment_file", fields, f"{segment_text(out, each, name)}{problem}")


def _show_gap(out: Output, first: int, last: int) -> None:
    text = f"segment {first} is missing" if first == last else f"segments {first} to {last} are missing"
    out.put("gap", {"first_seq": first, "last_seq": last}, f"  {out.bad('GAP')}  {text}")


def _snapshots(directory: DataDirectory, out: Output) -> Verdict | None:
    """Print the snapshots; return the verdict for a damaged one, if any."""
    snapshots, _ = list_snapshots(directory.files, directory.snapshots)
    out.text(f"{out.heading('snapshots')}  {len(snapshots) or 'none'}")
    worst: Verdict | None = None
    for each in snapshots:
        if each.damage is not None:
            worst = refusal(directory, each.damage)
        _snapshot(directory, out, each)
    return worst


def _snapshot(directory: DataDirectory, out: Output, each: SnapshotFile) -> None:
    fields: dict[str, Any] = {"directory": directory.name(each.path)}
    line = f"  {printable(directory.name(each.path))}"
    if each.damage is not None:
        fields["problem"] = str(each.damage)
        line += "  " + out.bad(f"BAD: {printable(str(each.damage))}")
    if each.position is not None:
        fields |= {"index": each.position.index, "term": each.position.term}
    if each.manifest is not None:
        manifest = each.manifest
        point = each.manifest.point
        fields |= {
            "bytes": manifest.size,
            "parts": len(manifest.parts),
            "time_ms": point.time_ms,
            "elapsed_ms": point.elapsed_ms,
            "installed": manifest.installed,
            "membership": plain_membership(point.membership),
        }
        line += f"  {manifest.size:,} bytes in {amount(len(manifest.parts), 'part')}, {at_time(point.time_ms)}"
        line += ", from a leader" if manifest.installed else ""
        line += f"\n    {describe_membership(point.membership)}"
    out.put("snapshot", fields, line)


def _other_files(directory: DataDirectory, out: Output, found: Findings | None) -> None:
    files = directory.files
    layout = directory.layout
    reserve = files.size(layout.reserve) if files.exists(layout.reserve) else 0
    text = (
        amount(reserve, "byte") if reserve else out.warning("none: the disk is full, or the node has not started yet")
    )
    out.put("reserve", {"bytes": reserve}, f"{out.heading('reserve')}  {text}")
    for each in files.list(layout.quarantine) if files.exists(layout.quarantine) else ():
        path = f"{layout.quarantine}/{each}"
        size = files.size(path)
        name = directory.name(path)
        out.put("quarantine", {"file": name, "bytes": size}, f"  {printable(name)}  {size:,} bytes")
    leftovers = [*(found.leftovers if found is not None else ()), *list_snapshots(files, directory.snapshots)[1]]
    if files.exists(f"{layout.directory}/{IDENTITY_NAME}.tmp"):
        leftovers.append(f"{layout.directory}/{IDENTITY_NAME}.tmp")
    for path in leftovers:
        name = directory.name(path)
        out.put("leftover", {"file": name}, out.faint(f"  {printable(name)}: unfinished, or left by a crash"))
