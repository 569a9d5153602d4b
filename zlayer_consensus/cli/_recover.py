"""``zconsensus recover``: create a new cluster from the survivors when a majority is lost permanently."""

from __future__ import annotations

import os
import re
import time
from collections.abc import Iterator, Sequence
from typing import Any

import click

from .._version import VERSION
from ..errors import ExitCode, StorageCorrupt
from ..offline.recover import RecoveryPlan, join_new_cluster, plan_recovery
from ..offline.repair import interrupted
from ..offline.survivors import Survey, survey
from ..storage import RealFileSystem
from ._exit import CommandFailed
from ._files import write_new_file
from ._options import DIRECTORY, FILE, NEW_FILE, SNAPSHOTS, SNAPSHOTS_OF_EACH, YES, common_options
from ._output import Output, amount, confirmed, typed
from .log._directory import DataDirectory, as_owner, with_snapshots

_CLUSTER_ID_BYTES = 16
_DECLINED = "nothing was changed"


# Survivors


def read_survivor(directory: DataDirectory, out: Output) -> Survey:
    """Read and verify a survivor's data; return what it holds.

    :raises CommandFailed: if the node is running, or its data is damaged.
    :raises NoLog: if there is no log.
    """
    directory.require_stopped()
    if interrupted(directory.files, directory.path):
        raise CommandFailed(
            f"{directory.path}: a repair was interrupted here; finish it: {directory.command('repair')}",
            ExitCode.DATA_DAMAGED,
        )
    try:
        with out.progress(directory.total_bytes(), f"reading {directory.path}") as advance:
            return survey(directory.files, directory.path, directory.snapshots, advance)
    except StorageCorrupt as error:
        raise CommandFailed(
            f"{error}; leave this node out, or first: {directory.command('repair')}", error.exit_code
        ) from error


def read_survey(path: str) -> Survey:
    """Read the output of a survey.

    :raises CommandFailed: if it is another kind of file, or was modified.
    """
    try:
        with open(path, encoding="utf-8") as file:
            return Survey.from_json(file.read())
    except ValueError as error:
        raise CommandFailed(
            f"{path} is not the output of zconsensus recover survey: {error}", ExitCode.CONFIGURATION
        ) from error


def read_plan(path: str) -> RecoveryPlan:
    """Read a plan.

    :raises CommandFailed: if it is another kind of file, or was modified.
    """
    try:
        with open(path, encoding="utf-8") as file:
            return RecoveryPlan.from_json(file.read())
    except ValueError as error:
        raise CommandFailed(f"{path}: {error}", ExitCode.CONFIGURATION) from error


# The plan


def make_plan(
    survivors: Sequence[Survey], lost: frozenset[int], out: Output, *, repaired: bool, yes: bool
) -> RecoveryPlan | None:
    """Make a plan, show it, and ask for confirmation; return None if the user declines.

    :raises CannotRecover: if a recovery from these survivors is not safe.
    """
    for each in sorted(survivors, key=lambda each: each.node_id):
        if out.as_json:
            out.put("survivor", _survivor_fields(each))
    plan = plan_recovery(
        survivors,
        lost,
        new_cluster=os.urandom(_CLUSTER_ID_BYTES),
        time_ms=int(time.time() * 1000),
        tool=f"zconsensus {VERSION}",
        repaired=repaired,
    )
    _show(plan, out)
    members = ",".join(str(each.node_id) for each in plan.survivors)
    question = f"Type the ids of the new cluster's members ({members}) to confirm"
    return plan if typed(question, members, yes) else None


def _survivor_fields(each: Survey) -> dict[str, Any]:
    return {
        "node_id": each.node_id,
        "cluster_id": each.identity.cluster_id.hex(),
        "last": each.last._asdict(),
        "term": each.state.term,
        "committed": each.committed,
        "snapshot": each.snapshot or None,
        "repair_id": each.identity.repair.hex() or None,
        "cut_last": each.cut[0] or None,
        "cut_committed": each.cut[1] or None,
    }


def _show(plan: RecoveryPlan, out: Output) -> None:
    others = [each.node_id for each in plan.survivors if each.node_id != plan.base]
    replaced = {node_id: plan.replaced(node_id) for node_id in others} if plan.entries else {}
    committed = max(each.committed for each in plan.survivors)
    base = plan.of_base
    if out.as_json:
        fields = {
            "old_cluster": plan.old_cluster.hex(),
            "new_cluster": plan.new_cluster.hex(),
            "base": plan.base,
            "term": plan.term,
            "committed": committed,
            "last": base.last._asdict(),
            "survivors": [each.node_id for each in plan.survivors],
            "lost": list(plan.lost),
            "replaced": [{"node_id": one, "first": at[0], "last": at[1]} for one, at in replaced.items() if at],
        }
        out.put("recovery_plan", fields)
        return
    out.text(f"{out.heading('cluster')}  {plan.old_cluster.hex()}, survivors:")
    out.text(f"  {'node':>10} {'log ends':>16} {'in term':>8} {'committed':>12} {'snapshot':>12} {'term':>8}")
    for each in plan.survivors:
        marks = [out.good("base")] if plan.entries and each.node_id == plan.base else []
        marks += [out.warning("repaired: it may lack entries that it had acknowledged")] if each.identity.repair else []
        row = f"  {each.node_id:>10} {each.last.index:>16} {each.last.term:>8} {each.committed:>12}"
        out.text(f"{row} {each.snapshot or '-':>12} {each.state.term:>8}  {', '.join(marks)}".rstrip())
    for name, text in _consequences(plan, replaced, committed, out):
        out.text(f"{out.heading(name)}{' ' * (10 - len(name))}{text}")


def _consequences(
    plan: RecoveryPlan, replaced: dict[int, tuple[int, int] | None], committed: int, out: Output
) -> list[tuple[str, str]]:
    if not plan.entries:
        return _only_new_terms(plan, out)
    base = plan.of_base
    lines = [("kept", f"entries up to {committed}, which are known to be committed")]
    if base.last.index > committed:
        unknown = f"entries {committed + 1} to {base.last.index} of node {base.node_id}"
        lines.append(("", f"{unknown}, which may not have been committed: from now on they are"))
    for node_id, entries in replaced.items():
        if entries is not None:
            first, last = entries
            lines.append(
                ("replaced", f"entries {first} to {last} of node {node_id}, by the entries of node {base.node_id}")
            )
    lines += [("lost", out.warning(text)) for text in _lost_by_repairs(plan)]
    if plan.lost:
        lost = ", ".join(map(str, plan.lost))
        what = f"entries after {base.last.index} that only node {lost} had; some may have been acknowledged to clients"
        lines.append(("lost", out.warning(what)))
        lines.append(
            (
                "",
                out.warning(
                    "If these nodes may still be running elsewhere, stop them: clients could still write to them."
                ),
            )
        )
        lines.append(
            ("removed", f"the ids {lost} can never be used again, and their data directories can never rejoin")
        )
    members = amount(len(plan.survivors), "voter")
    lines.append(("new", f"cluster {plan.new_cluster.hex()} with {members}, starting in term {plan.term}"))
    return lines


def _only_new_terms(plan: RecoveryPlan, out: Output) -> list[tuple[str, str]]:
    used = max(each.state.term for each in plan.survivors)
    lines = [("kept", "all entries and the configuration, because the survivors are a majority")]
    if plan.lost:
        lost = ", ".join(map(str, plan.lost))
        lines.append(("missing", out.warning(f"node {lost}, which can never rejoin: remove it from the new cluster")))
    new = f"cluster {plan.new_cluster.hex()}, starting in term {plan.term}: after term {used}, hardly any are left"
    return [*lines, ("new", new)]


def _lost_by_repairs(plan: RecoveryPlan) -> Iterator[str]:
    end = plan.of_base.last.index
    for each in plan.survivors:
        last, committed = each.cut
        if each.identity.repair and not last:
            yield f"entries that the repair of node {each.node_id} may have removed; its quarantine shows none"
        elif last > end:
            known = f"those up to {committed} are" if committed > end else "none is"
            what = f"entries {end + 1} to {last}, which the repair of node {each.node_id} removed"
            yield f"{what}; {known} known to be committed"


# Applying the plan


def apply_plan(plan: RecoveryPlan, directory: DataDirectory, out: Output, *, yes: bool) -> ExitCode:
    """Make one directory part of the new cluster.

    :raises CannotRecover: if the directory does not match the plan.
    :raises CommandFailed: if the node is running.
    """
    directory.require_stopped()
    if not confirmed(f"Make {directory.path} part of cluster {plan.new_cluster.hex()}?", yes):
        out.note(_DECLINED)
        return ExitCode.CANCELLED
    with as_owner(directory.path):
        changed = join_new_cluster(RealFileSystem(), directory.path, directory.snapshots, plan, os.urandom)
    fields = {"directory": directory.path, "cluster_id": plan.new_cluster.hex(), "changed": changed}
    done = out.good("is part of the new cluster") if changed else "was already part of the new cluster"
    out.put("recovered", fields, f"{directory.path} {done}")
    return ExitCode.OK


def recover(
    directories: Sequence[DataDirectory],
    lost: frozenset[int],
    out: Output,
    *,
    plan_path: str | None,
    repaired: bool,
    yes: bool,
) -> ExitCode:
    """Make a plan and apply it, with the directories of all survivors on this machine.

    The plan is first written to a file, so that an interrupted recovery can be completed.

    :raises CannotRecover: if a recovery from these survivors is not safe.
    """
    survivors = [read_survivor(directory, out) for directory in directories]
    plan = make_plan(survivors, lost, out, repaired=repaired, yes=yes)
    if plan is None:
        out.note(_DECLINED)
        return ExitCode.CANCELLED
    path = plan_path or f"recovery-{plan.new_cluster.hex()[:8]}.json"
    write_new_file(path, plan.to_json().encode())
    elsewhere = " --snapshots DIRECTORY" if any(each.snapshots != each.path for each in directories) else ""
    command = f"zconsensus recover apply {path} DIRECTORY{elsewhere}"
    out.note(f"the plan is in {path}; if the recovery is interrupted, complete it with: {command}")
    by_id = {each.node_id: directory for each, directory in zip(survivors, directories, strict=True)}
    for node_id in [plan.base, *(each for each in by_id if each != plan.base)]:
        apply_plan(plan, by_id[node_id], out, yes=True)
    return ExitCode.OK


# The command lines


class _Recover(click.Group):
    """Runs the command ``all`` if the first argument is not a command."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Insert the command ``all`` if there is none."""
        if args and args[0] not in self.commands and args[0] not in ctx.help_option_names:
            args = ["all", *args]
        return super().parse_args(ctx, args)


_ID = re.compile(r"[1-9][0-9]{0,18}")


def _ids(_ctx: click.Context, _param: click.Parameter, value: str) -> frozenset[int]:
    if value == "none":
        return frozenset()
    parts = [each.strip() for each in value.split(",")]
    if not all(_ID.fullmatch(each) for each in parts):
        raise click.BadParameter(f"{value!r} is not a list of node ids, such as 3,4,5")
    return frozenset(map(int, parts))


_LOST = click.option(
    "--lost", callback=_ids, required=True, metavar="IDS", help="The ids of all lost members, such as 3,4,5; or none."
)
_REPAIRED = click.option(
    "--allow-repaired", is_flag=True, help="Accept survivors whose log was repaired and may lack acknowledged entries."
)
_DIRECTORY = click.argument("directory", type=DIRECTORY)


@click.group("recover", cls=_Recover, invoke_without_command=False, subcommand_metavar="[COMMAND] [ARGS]...")
def recover_command() -> None:
    """Create a new cluster from the survivors when a majority is lost permanently.

    Stop every survivor first. With the data directories of all survivors on this machine:

        zconsensus recover DIRECTORY... --lost IDS

    On several machines: run survey on each, plan with the output of all surveys, and apply on each. Read
    docs/disaster.rst first: writes that only the lost members had are lost, and these members can never rejoin.
    """


@recover_command.command("all")
@click.argument("directories", nargs=-1, required=True, type=DIRECTORY)
@SNAPSHOTS_OF_EACH
@_LOST
@_REPAIRED
@click.option(
    "--plan",
    "plan_path",
    type=NEW_FILE,
    metavar="FILE",
    help="File for the plan; by default recovery-….json in the current directory.",
)
@YES
@common_options
@click.pass_context
def all_command(
    ctx: click.Context,
    directories: tuple[str, ...],
    snapshots: tuple[str, ...],
    lost: frozenset[int],
    allow_repaired: bool,
    plan_path: str | None,
    yes: bool,
    out: Output,
) -> None:
    """Recover with the survivors' directories on this machine. The word "all" may be omitted."""

    found = with_snapshots(directories, snapshots)
    ctx.exit(recover(found, lost, out, plan_path=plan_path, repaired=allow_repaired, yes=yes))


@recover_command.command("survey")
@_DIRECTORY
@SNAPSHOTS
@click.pass_context
def survey_command(ctx: click.Context, directory: str, snapshots: str | None) -> None:
    """Verify a survivor's data, and print a summary as JSON. Nothing is changed."""

    out = Output(as_json=True, color=False)
    click.echo(read_survivor(DataDirectory(directory, snapshots), out).to_json())
    ctx.exit(ExitCode.OK)


@recover_command.command("plan")
@click.argument("surveys", nargs=-1, required=True, type=FILE)
@_LOST
@_REPAIRED
@click.option("--out", "path", required=True, type=NEW_FILE, metavar="FILE", help="File for the plan.")
@YES
@common_options
@click.pass_context
def plan_command(
    ctx: click.Context,
    surveys: tuple[str, ...],
    lost: frozenset[int],
    allow_repaired: bool,
    path: str,
    yes: bool,
    out: Output,
) -> None:
    """Make a plan from the surveys of all survivors. Shows what will be lost, and asks for confirmation."""

    plan = make_plan([read_survey(each) for each in surveys], lost, out, repaired=allow_repaired, yes=yes)
    if plan is None:
        out.note("no plan was written")
        ctx.exit(ExitCode.CANCELLED)
    write_new_file(path, plan.to_json().encode())
    out.note(
        f"apply the plan on each survivor, starting with node {plan.base}: zconsensus recover apply {path} DIRECTORY"
    )


@recover_command.command("apply")
@click.argument("plan_path", metavar="PLAN", type=FILE)
@_DIRECTORY
@SNAPSHOTS
@YES
@common_options
@click.pass_context
def apply_command(
    ctx: click.Context, plan_path: str, directory: str, snapshots: str | None, yes: bool, out: Output
) -> None:
    """Make a survivor's directory part of the new cluster. Running this again changes nothing."""

    ctx.exit(apply_plan(read_plan(plan_path), DataDirectory(directory, snapshots), out, yes=yes))
