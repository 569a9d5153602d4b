"""``zconsensus log diff``: the first index at which two nodes' logs differ."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any
from zlib import crc32

from ...errors import ExitCode, StorageError
from ...raft import Entry
from ...storage import Identity, LogIndex, list_snapshots, walk_entries
from .._exit import CommandFailed
from .._output import Output, amount
from ._directory import DataDirectory
from ._dump import entry_fields, entry_text
from ._payload import Payloads

_REPORT_EVERY = 4096


@dataclass(frozen=True, slots=True)
class _Side:
    """One of the two logs.

    :param committed: the highest index that this node's disk shows as committed.
    """

    name: str
    directory: DataDirectory
    identity: Identity
    index: LogIndex
    committed: int

    @property
    def first(self) -> int:
        """The index of the first entry."""
        return self.index.purged.index + 1

    @property
    def last(self) -> int:
        """The index of the last entry."""
        return self.index.last.index

    def entries(self, first: int, last: int) -> Iterator[Entry]:
        """Yield entries."""
        return walk_entries(self.directory.files, self.index, first, last)


def diff(a: DataDirectory, b: DataDirectory, out: Output, payloads: Payloads) -> ExitCode:
    """Compare two logs over the range that both have.

    :raises NoLog: if a directory has no log.
    :raises StorageError: if a log is damaged.
    """
    for each in (a, b):
        each.require()
    maybe_running = a if a.running else b
    sides, found = maybe_running.again(lambda: _compared(out, a, b))
    for side in sides:
        _show_side(out, side)
    one, other = sides
    if _different_clusters(one, other):
        return _nothing(out, "A and B belong to different clusters")
    first = max(one.first, other.first)
    last = min(one.last, other.last)
    boundary = first - 1
    terms = [side.index.term_at(boundary) if boundary else 0 for side in sides]
    if None not in terms and terms[0] != terms[1]:
        return _purged_differently(out, sides, boundary)
    if first > last:
        if one.last == other.last:
            return _equal(out, sides, first, last, boundary)
        return _nothing(out, f"the logs have no entry in common: {_gap(one, other)}")
    if found is None:
        return _equal(out, sides, first, last, boundary)
    return _difference(out, sides, payloads, *found)


def _compared(
    out: Output, a: DataDirectory, b: DataDirectory
) -> tuple[tuple[_Side, _Side], tuple[Entry, Entry] | None]:
    """Return both sides, and the first pair of entries that differ, if any."""
    one = _side("A", a)
    other = _side("B", b)
    first = max(one.first, other.first)
    last = min(one.last, other.last)
    comparable = first <= last and not _different_clusters(one, other)
    return (one, other), _first_difference(out, one, other, first, last) if comparable else None


def _different_clusters(one: _Side, other: _Side) -> bool:
    """Return whether the logs belong to different clusters. A node that has not joined one may be in the other's."""
    mine = one.identity.cluster_id
    theirs = other.identity.cluster_id
    return bool(mine and theirs) and mine != theirs


def _side(name: str, directory: DataDirectory) -> _Side:
    try:
        identity, found = directory.examine()
        snapshots, _ = list_snapshots(directory.files, directory.path)
    except StorageError as error:
        raise CommandFailed(
            f"{name} cannot be compared: {error}. For details: {directory.verify_command}", error.exit_code
        ) from error
    taken = max((each.position.index for each in snapshots if each.position is not None and each.manifest), default=0)
    return _Side(name, directory, identity, found.index, max(found.index.committed, taken))


def _show_side(out: Output, side: _Side) -> None:
    identity = side.identity
    index = side.index
    fields = {
        "side": side.name,
        "directory": side.directory.path,
        "node_id": identity.node_id,
        "cluster_id": identity.cluster_id.hex(),
        "first": side.first,
        "last": index.last._asdict(),
        "purged": index.purged._asdict(),
        "term": index.state.term,
        "committed": side.committed,
    }
    held = f"entries {side.first} to {side.last}" if side.first <= side.last else f"no entries after {side.last}"
    purged = f", purged to {index.purged.index}" if index.purged.index else ""
    text = f"{out.heading(side.name)}  node {identity.node_id}: {held}{purged}, committed to {side.committed}"
    out.put("side", fields, f"{text}, term {index.state.term}")


def _gap(one: _Side, other: _Side) -> str:
    behind, ahead = (one, other) if one.last < other.last else (other, one)
    return f"{behind.name} ends at {behind.last}, and {ahead.name} was purged to {ahead.index.purged.index}"


def _first_difference(out: Output, one: _Side, other: _Side, first: int, last: int) -> tuple[Entry, Entry] | None:
    with out.progress(last - first + 1, "comparing") as advance:
        pairs = zip(one.entries(first, last), other.entries(first, last), strict=True)
        for number, (mine, theirs) in enumerate(pairs, 1):
            # An entry is encoded once, so it is the same bytes on every node.
            if mine.raw != theirs.raw:
                return mine, theirs
            if number % _REPORT_EVERY == 0:
                advance(_REPORT_EVERY)
    return None


def _result(out: Output, code: ExitCode, result: str, text: str, fields: dict[str, Any]) -> ExitCode:
    style = {ExitCode.OK: out.good, ExitCode.HARMLESS: out.warning}.get(code, out.bad)
    line = f"{out.heading('result')}  {style(result)}: {text}"
    out.put("result", {"result": result, "exit_code": int(code), **fields, "detail": text}, line)
    return code


def _nothing(out: Output, why: str) -> ExitCode:
    return _result(out, ExitCode.DATA_DIRECTORY, "incomparable", why, {})


def _equal(out: Output, sides: tuple[_Side, _Side], first: int, last: int, boundary: int) -> ExitCode:
    one, other = sides
    count = max(0, last - first + 1)
    text = f"{amount(count, 'entry')} compared, all equal" if count else f"both end at {boundary}"
    if one.last != other.last:
        ahead = one if one.last > other.last else other
        text += f"; {ahead.name} has {amount(abs(one.last - other.last), 'entry')} more"
    if boundary:
        text += f"; nothing up to {boundary} can be compared, as it was purged"
    code = _result(out, ExitCode.OK, "equal", text, {"first": first, "last": last, "compared": count})
    out.text(
        "Only the logs were compared. The states can still differ, for example if apply is not deterministic. "
        "Running members compare their states, and zconsensus status shows the result."
    )
    return code


def _purged_differently(out: Output, sides: tuple[_Side, _Side], boundary: int) -> ExitCode:
    terms = [side.index.term_at(boundary) for side in sides]
    text = f"entry {boundary} is of term {terms[0]} at A and of term {terms[1]} at B; its content was purged"
    return _judged(out, sides, boundary, text, same_term=False)


def _difference(out: Output, sides: tuple[_Side, _Side], payloads: Payloads, mine: Entry, theirs: Entry) -> ExitCode:
    for side, entry in zip(sides, (mine, theirs), strict=True):
        fields, shown = entry_fields(entry, payloads)
        if not payloads.hidden:
            fields["payload_crc32"] = f"{crc32(entry.payload):08x}"
        out.put("entry", {"side": side.name, **fields}, f"  {side.name} has {entry_text(entry, shown)}")
    text = f"the first difference is entry {mine.index}"
    return _judged(out, sides, mine.index, text, same_term=mine.term == theirs.term)


def _judged(out: Output, sides: tuple[_Side, _Side], index: int, text: str, *, same_term: bool) -> ExitCode:
    """Report whether a difference is legal.

    An entry that a node does not know to be committed may differ, since its leader will replace it. Two nodes that know
    an index as committed must have the same entry there. And a leader never creates two entries with the same index
    (Raft paper, §5.3).
    """
    committed = [side.name for side in sides if index <= side.committed]
    fields = {"index": index, "committed_at": committed, "same_term": same_term}
    if len(committed) == 2:
        return _result(out, ExitCode.BROKEN_INVARIANT, "divergence", f"{text}, which is committed on both", fields)
    if same_term:
        why = "both have the same term, and no leader creates two entries with the same index"
        return _result(out, ExitCode.BROKEN_INVARIANT, "divergence", f"{text}; {why}", fields)
    if committed:
        rest = "B" if committed == ["A"] else "A"
        why = f"committed at {committed[0]}, but {rest} knows of no commit there"
        return _result(
            out, ExitCode.HARMLESS, "uncommitted", f"{text}; {why}, and a leader may replace its entry", fields
        )
    return _result(out, ExitCode.HARMLESS, "uncommitted", f"{text}, which neither knows as committed", fields)
