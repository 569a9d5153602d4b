"""``zconsensus log repair``: remove damaged data, so that the node can start and get it from the other members."""

from __future__ import annotations

import os
from functools import partial
from typing import Any

from ...errors import ExitCode
from ...offline.repair import RepairOutcome, execute, finish_interrupted, interrupted, locked
from ...offline.repair_plan import RepairPlan, plan_repair
from ...storage import IFileSystem, RealFileSystem
from .._exit import CommandFailed
from .._output import Output, confirmed, printable
from ._directory import DataDirectory, as_owner
from ._verdict import judge, refusal, show_finding
from ._verify import verify

_SOLE_VOTER = "this node is the only voter, so no member can restore what it lost, and its mark never clears. "
_RECOVER = "Use zconsensus recover to create a cluster from what it still has."
_NOTHING_LEFT = "Nothing would be left for zconsensus recover: restore a backup instead."


def repair(
    directory: DataDirectory,
    out: Output,
    *,
    cluster_id: bytes = b"",
    dry_run: bool = False,
    yes: bool = False,
    files: IFileSystem | None = None,
) -> ExitCode:
    """Plan a repair, show it, ask for confirmation, and execute it; return the directory's condition afterwards.

    :param cluster_id: the cluster's id, needed only if no file in the directory has it.
    :param dry_run: show the repair, and change nothing.
    :param yes: do not ask for confirmation.
    :raises NoLog: if there is no log.
    :raises CommandFailed: if the node is running.
    :raises StorageError: if the damage cannot be repaired, or the disk fails.
    """
    directory.require_stopped()
    work = _Repair(directory, out, RealFileSystem() if files is None else files, cluster_id)
    if dry_run:
        return work.show()
    with as_owner(directory.path):
        _require_own(work.files, directory)
        with locked(work.files, directory.path, directory.snapshots):
            return work.run(yes)


def _require_own(files: IFileSystem, directory: DataDirectory) -> None:
    """Check that the directory belongs to this user, and that the log can be replaced."""
    # mkdir rejects another user's directory, where the node could not use the files that a repair creates.
    files.mkdir(directory.path)
    wal = directory.layout.wal
    if os.path.islink(wal) or os.path.ismount(wal):
        raise CommandFailed(
            f"{wal} is a link or a mount point, which a repair cannot replace: "
            "move its files to a plain directory of that name first",
            ExitCode.DATA_DIRECTORY,
        )


class _Repair:
    def __init__(self, directory: DataDirectory, out: Output, files: IFileSystem, cluster_id: bytes) -> None:
        self.files = files
        self._directory = directory
        self._out = out
        self._cluster_id = cluster_id
        self._details = directory.command("verify")

    def show(self) -> ExitCode:
        """Show the repair without executing it."""
        if interrupted(self.files, self._directory.path):
            self._out.note("a repair was interrupted here; the next one completes it")
            return ExitCode.DATA_DAMAGED
        plan = self._plan()
        if not plan.needed:
            return self._nothing()
        self._show(plan)
        return ExitCode.DATA_DAMAGED

    def run(self, yes: bool) -> ExitCode:
        """Execute the repair."""
        if interrupted(self.files, self._directory.path):
            finish_interrupted(self.files, self._directory.path)
            self._out.note("completed an interrupted repair")
        plan = self._plan()
        if not plan.needed:
            return self._nothing()
        self._show(plan)
        if not confirmed("Repair it?", yes):
            self._out.note("nothing was changed")
            return ExitCode.DATA_DAMAGED
        outcome = self._execute(plan)
        self._done(plan, outcome)
        code = verify(self._directory, Output.silent())
        if code is not ExitCode.OK:
            raise CommandFailed(
                f"{self._directory.path} is still damaged after the repair. For details: {self._details}", code
            )
        return code

    def _execute(self, plan: RepairPlan) -> RepairOutcome:
        do = partial(execute, self.files, self._directory.path, self._directory.snapshots, plan, os.urandom)
        if plan.run is None or not plan.run.resumed:
            return do()
        with self._out.progress(sum(each.end for each in plan.run.index.segments), "writing") as advance:
            return do(advance)

    def _plan(self) -> RepairPlan:
        directory = self._directory
        with self._out.progress(directory.total_bytes(), "reading") as advance:
            return plan_repair(directory.files, directory.path, directory.snapshots, self._cluster_id, advance)

    def _nothing(self) -> ExitCode:
        """Report that there is nothing to repair."""
        code = verify(self._directory, Output.silent())
        if code not in (ExitCode.OK, ExitCode.HARMLESS):
            raise CommandFailed(f"this damage cannot be repaired. For details: {self._details}", code)
        identity, _, verdict = judge(self._directory)
        mark = identity.repair.hex() if identity is not None else ""
        found = "a torn tail, which the next start removes by itself" if verdict.verdict == "torn" else "no damage"
        marked = f"; it was repaired before, with the repair id {mark}" if mark else ""
        fields = {"needed": False, "verdict": verdict.verdict, "repair_id": mark}
        self._out.put("repair", fields, f"{self._out.heading('repair')}  nothing to do: {found}{marked}")
        return verdict.exit_code

    # Showing the plan

    def _show(self, plan: RepairPlan) -> None:
        for damage in plan.damage:
            show_finding(self._out, refusal(self._directory, damage))
        out, fields = self._out, self._fields(plan)
        if out.as_json:
            out.put("repair_plan", fields)
            return
        identity = plan.identity
        out.text(f"{out.heading('repair')}  node {identity.node_id}, cluster {identity.cluster_id.hex() or 'none'}")
        for name, text in self._lines(plan, fields):
            out.text(f"  {name:<10} {text}")

    def _fields(self, plan: RepairPlan) -> dict[str, Any]:
        name, traces = self._directory.name, plan.traces
        first = plan.last.index + 1
        if plan.run is not None:
            index = plan.run.index
            start = max(index.purged.index, index.needed, plan.purge.index if plan.purge else 0) + 1
        else:
            start = first
        goes = traces.last_index if traces.last_index >= first else None
        state = plan.state
        return {
            "node_id": plan.identity.node_id,
            "cluster_id": plan.identity.cluster_id.hex(),
            "identity": "rebuilt" if plan.identity_damaged else "ok",
            "first": start if start < first else None,
            "last": plan.last._asdict(),
            "snapshot": None if plan.point is None else plan.point.last.index,
            "goes_first": first if goes else None,
            "goes_last": goes,
            "goes_committed": min(traces.commit_index, goes) if goes and traces.commit_index >= first else None,
            "rewritten": plan.rewrites_log,
            "term": state.term,
            "vote": state.voted_for,
            "commit": state.commit,
            "cut_file": name(plan.cut) if plan.cut else None,
            "cut_offset": plan.run.index.active.end if plan.cut and plan.run is not None else None,
            "dropped": [name(path) for path in plan.dropped],
            "snapshots": [name(each.path) for each in plan.snapshots],
            "marks": plan.marks,
            "sole_voter": plan.sole_voter,
        }

    def _lines(self, plan: RepairPlan, fields: dict[str, Any]) -> list[tuple[str, str]]:
        out = self._out
        lines = []
        if plan.identity_damaged:
            lines.append(("identity", "rebuilt from the segments"))
        kept = f"entries {fields['first']} to {plan.last.index}" if fields["first"] else "no entries"
        snapshot = f" after the snapshot at {fields['snapshot']}" if fields["snapshot"] else ""
        lines.append(("kept", f"{kept}{snapshot}; the log ends at {plan.last.index} (term {plan.last.term})"))
        lines.append(("removed", self._what_goes(plan, fields)))
        if plan.rewrites_log:
            state = plan.state
            lines.append(("state", f"term {state.term}, vote {state.voted_for or 'none'}, commit {state.commit}"))
        aside = [f"{fields['cut_file']} from offset {fields['cut_offset']} on"] if fields["cut_file"] else []
        aside += [*fields["dropped"], *fields["snapshots"]]
        lines.append(("quarantine", printable(", ".join(aside)) or "only the old identity"))
        if plan.marks:
            lines.append(("mark", out.warning("the node does not vote or count until its log is complete again")))
            if plan.sole_voter:
                what_then = _RECOVER if plan.last.index else _NOTHING_LEFT
                lines.append(("", out.bad(f"WARNING: {_SOLE_VOTER}{what_then}")))
        else:
            lines.append(("mark", "none: the node loses nothing that it has acknowledged"))
        return lines

    def _what_goes(self, plan: RepairPlan, fields: dict[str, Any]) -> str:
        if not plan.marks:
            return "only entries that the snapshot covers"
        if fields["goes_last"] is None:
            return "any entries after the damage" if plan.rewrites_log else "nothing"
        committed = fields["goes_committed"]
        known = f"those up to {committed} are known to be committed" if committed else "none is known to be committed"
        return f"entries {fields['goes_first']} to {fields['goes_last']}; {known}"

    def _done(self, plan: RepairPlan, outcome: RepairOutcome) -> None:
        mark = outcome.identity.repair.hex()
        aside = self._directory.name(outcome.quarantine)
        fields = {"needed": True, "verdict": "clean", "repair_id": mark, "quarantine": aside}
        marked = f"; repair id {mark}" if plan.marks else ""
        text = f"{self._out.good('done')}{marked}; the removed data is in {aside}"
        self._out.put("repair", fields, f"{self._out.heading('repaired')}  {text}")
