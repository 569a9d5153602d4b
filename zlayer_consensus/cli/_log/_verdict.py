"""The condition of a data directory: whether the node would start on it, why not, and what to do."""

from __future__ import annotations

from dataclasses import asdict, dataclass, replace
from typing import Any

from ...errors import ExitCode, StorageCorrupt, StorageError, WrongIdentity
from ...storage import (
    Findings,
    Identity,
    Manifest,
    Segment,
    Tail,
    check_owner,
    list_snapshots,
    log_needs_reset,
    start_of,
    walk_entries,
)
from .._output import Output, printable
from ._directory import DataDirectory

_FOREIGN_ADVICE = (
    "A file from another data directory was copied here. Restore this node's own files, and do not start it before."
)
_NEWER_ADVICE = "Use the version of zlayer-consensus that wrote the file, or a later one."
_TORN_ADVICE = (
    "Nothing needs to be done: the next start moves these bytes to quarantine. This node has not acknowledged any "
    "entry in them."
)
_FAILED_ADVICE = "Check permissions and the disk. The log itself may be intact."
_TORN_RULE = "the last record is incomplete: a sector of it was never written, and no valid record follows"


@dataclass(frozen=True, slots=True)
class Verdict:
    """The condition of a data directory.

    :param verdict: ``clean``, ``torn``, ``rot``, ``unreadable``, or ``incomplete`` if the snapshots were not seen.
    :param opening: what a start of the node would do: ``opens``, ``cuts the torn tail``, ``refuses`` or
        ``unknown``.
    :param rule: the rule on which the verdict is based.
    :param file, offset: where the problem is.
    :param first_index, last_index: the entries at risk, up to the end of the log if ``last_index`` is None.
    :param advice: what the operator should do.
    :param exit_code: the exit code of the command, and of a node that refuses to start for this reason.
    """

    verdict: str
    opening: str
    rule: str = ""
    file: str = ""
    offset: int | None = None
    first_index: int | None = None
    last_index: int | None = None
    advice: str = ""
    exit_code: ExitCode = ExitCode.OK


def judge(directory: DataDirectory) -> tuple[Identity | None, Findings | None, Verdict]:
    """Examine a directory as the log store would; return identity, findings and verdict.

    Identity and findings are None if the store would refuse to open.

    :raises NoLog: if there is no log.
    """
    try:
        identity, found = directory.examine()
    except StorageError as error:
        return None, None, refusal(directory, error)
    torn: tuple[Segment, Tail] | None = None
    if found.tail.torn_end:
        torn = found.index.active, found.tail
    elif found.unsealed is not None and found.unsealed[1].torn_end:
        torn = found.unsealed
    if torn is None:
        return identity, found, Verdict("clean", "opens")
    segment, tail = torn
    last = segment.last if segment is not found.index.active else found.index.last.index
    rule = f"{_TORN_RULE} ({tail.torn_end - segment.end} bytes, after entry {last})"
    return identity, found, Verdict(
        "torn", "cuts the torn tail", rule, directory.name(segment.path), segment.end, last + 1, None,
        _TORN_ADVICE, ExitCode.HARMLESS,
    )  # fmt: skip


def without_snapshots(directory: DataDirectory, verdict: Verdict) -> Verdict:
    """Return what is left of the verdict on a log, if the node's snapshots cannot be read."""
    if verdict.verdict == "clean":
        rule = f"the log is intact, but no snapshot was checked: {directory.unseen_snapshots}"
        return Verdict("incomplete", "unknown", rule, exit_code=ExitCode.HARMLESS)
    return verdict if verdict.opening == "refuses" else replace(verdict, opening="unknown")


def fit(directory: DataDirectory, identity: Identity) -> tuple[bool, Manifest | None]:
    """Check that the log continues the newest snapshot, and that both belong to the same member.

    :return: whether a start would reset the log to the snapshot, and the snapshot's manifest.
    :raises StorageCorrupt, WrongIdentity: if the node would refuse to start.
    """

    def newest() -> Manifest | None:
        snapshots, _ = list_snapshots(directory.files, directory.snapshots)
        return snapshots[-1].manifest if snapshots else None

    def read() -> tuple[bool, Manifest | None]:
        before = newest()
        index = directory.examine()[1].index
        after = newest()
        if after is not None and after != before:
            # A running node has just saved this snapshot. The log that was read may belong to either of the two.
            return False, after
        yields = log_needs_reset(start_of(index), before, f"{directory.path}/wal")
        indexes = [at for at in index.configs() if not yields or at <= index.state.commit]
        check_owner(identity, before, (each for at in indexes for each in walk_entries(directory.files, index, at, at)))
        return yields, before

    return directory.again(read, contradicts=True)


def refusal(directory: DataDirectory, error: StorageError) -> Verdict:
    """Return the verdict for an error from opening a store."""
    if isinstance(error, StorageCorrupt):
        return Verdict(
            "rot", "refuses", error.reason, directory.name(error.path), error.offset, error.first_index,
            error.last_index or None, error.advice, error.exit_code,
        )  # fmt: skip
    if isinstance(error, WrongIdentity):
        newer = error.field == "format version"
        rule = f"{error.field} {error.found}, expected {error.expected}"
        kind, advice = ("unreadable", _NEWER_ADVICE) if newer else ("rot", _FOREIGN_ADVICE)
        file = directory.name(error.path)
        return Verdict(kind, "refuses", rule, file, 0, advice=advice, exit_code=error.exit_code)
    return Verdict("unreadable", "refuses", str(error), advice=_FAILED_ADVICE, exit_code=error.exit_code)


def show_finding(out: Output, verdict: Verdict) -> None:
    """Print one problem."""
    fields = {
        "verdict": verdict.verdict,
        "file": verdict.file,
        "offset": verdict.offset,
        "rule": verdict.rule,
        "first_index": verdict.first_index,
        "last_index": verdict.last_index,
    }
    where = f"{printable(verdict.file)}  at offset {verdict.offset}: " if verdict.file else ""
    mark = out.warning("TORN") if verdict.exit_code is ExitCode.HARMLESS else out.bad("BAD")
    out.put("finding", fields, f"{mark} {where}{printable(verdict.rule)}")


def show_verdict(out: Output, verdict: Verdict, **more: Any) -> None:
    """Print a verdict, as the last output of a command."""
    out.put("verdict", {**asdict(verdict), **more})
    if out.as_json:
        return
    style = {"clean": out.good, "torn": out.warning, "incomplete": out.warning}.get(verdict.verdict, out.bad)
    out.text(f"{out.heading('verdict')}  {style(verdict.verdict)}; a start of the node {_start(verdict)}")
    if verdict.rule:
        out.text(f"  rule    {printable(verdict.rule)}")
    if verdict.file:
        out.text(f"  where   {printable(verdict.file)} at offset {verdict.offset}")
    if verdict.first_index is not None:
        beyond = verdict.last_index is not None and verdict.last_index < verdict.first_index
        until = "the end" if verdict.last_index is None else str(verdict.last_index)
        out.text("  at risk " + ("no entries" if beyond else f"entries {verdict.first_index} to {until}"))
    if verdict.advice:
        out.text(f"  advice  {printable(verdict.advice)}")


def _start(verdict: Verdict) -> str:
    if verdict.opening == "refuses":
        return "is refused"
    if verdict.opening == "unknown":
        return "also depends on its snapshots"
    if verdict.opening == "opens":
        return "opens these files (the application was not tried)"
    return f"{verdict.opening}, and opens these files (the application was not tried)"
