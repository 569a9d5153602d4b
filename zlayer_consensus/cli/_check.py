"""``zconsensus check``, and the part of ``restore`` that needs the application."""

from __future__ import annotations

import dataclasses
from collections.abc import Iterator
from contextlib import closing, contextmanager
from tempfile import TemporaryDirectory, TemporaryFile

import click

from .. import (
    daemon,  # which imports its modules when they are used
    node,
)
from ..errors import ExitCode
from ..node import Application, application_of, describe, read_sessions, shapes_in
from ..raft import Membership
from ..replicated import ClassMachine, ReleaseCheck, StateCopy
from ..storage import BackupFile, encode_backup
from ._application import import_application
from ._exit import CommandFailed
from ._files import open_regular
from ._options import FILE, common_options
from ._output import Output, printable, size
from ._verified import verified


def is_of_class(backup: BackupFile) -> bool:
    """Return whether a backup has the state of a class, also from version 0.2.0."""
    return not _schema_of(backup).isdisjoint(("evaluated", "migrations"))


def _schema_of(backup: BackupFile) -> set[str]:
    membership = backup.end.membership
    return set(shapes_in(membership.schema)) if application_of(membership) else set()


@contextmanager
def converted(application: Application, backup: BackupFile, path: str, beside: str | None) -> Iterator[BackupFile]:
    """Provide a backup that this version can continue: the same, unless an earlier one has written it for a class.

    The temporary one is a snapshot at the last entry of the original, with the schema of the class, and version 1.

    :param beside: the directory for temporary files; None for that of the system.
    :raises CommandFailed: if it cannot be converted.
    """
    machine = application.make_machine()
    is_own = application_of(backup.end.membership) in (application.name, "")
    if not isinstance(machine, ClassMachine) or not is_own or "evaluated" in _schema_of(backup):
        yield backup
        return
    saved = backup.state()
    if backup.has_commands or saved.chunks is None:
        raise CommandFailed(
            f"{path} has commands or timers after its snapshot, which only the release of zlayer-consensus that made "
            "it can apply. Restore it with that release, start the nodes, and take a backup while they run",
            ExitCode.OUTDATED,
        )
    release = node.declaration_of(application, machine)
    membership = Membership.initial(backup.end.membership.members.values(), release.levels, release.schema)
    with TemporaryFile(dir=beside) as file:
        with (
            TemporaryDirectory(".tmp", "zconsensus-", beside) as directory,
            closing(StateCopy(machine, directory)) as copy,
            TemporaryFile(dir=beside) as state,
        ):
            try:
                sessions = read_sessions(saved.chunks)
                copy.load_former(saved)
            except OSError:
                raise
            except Exception as error:  # the constructor of an item may raise anything
                text = f"{application.name} cannot use {path}: {describe(error, 2000)}"
                raise CommandFailed(text, ExitCode.APPLICATION_FAILED) from error
            sizes = [state.write(chunk) for chunk in copy.snapshot()]  # a database may differ between two snapshots

            def chunks() -> Iterator[bytes]:
                state.seek(0)
                yield from sessions.snapshot()
                yield from map(state.read, sizes)

            point = dataclasses.replace(backup.end, membership=membership)
            file.writelines(encode_backup(point, chunks, backup.header.cluster_id))
        file.seek(0)
        made = BackupFile(file)
        made.verify()
        yield made


def raise_if_failed(application: Application, found: ReleaseCheck, path: str) -> None:
    """Raise ``CommandFailed`` if a check has found that the application cannot use a backup."""
    if found.error:
        raise CommandFailed(f"{application.name} cannot use {path}: {found.error}", ExitCode.APPLICATION_FAILED)


@click.command("check")
@click.argument("name", metavar="APPLICATION")
@click.argument("path", metavar="BACKUP", type=FILE)
@common_options
@click.pass_context
def check_command(ctx: click.Context, name: str, path: str, out: Output) -> None:
    """Try APPLICATION, such as jobs:Jobs, on a copy of the data in BACKUP. This needs no cluster.

    For a class, it lists the calls that were removed or changed, runs the pending migrations, and decodes every item,
    timer and task. The exit code is 9 if the class cannot use the data, 1 if it cannot decode some timers or tasks, and
    else 0.
    """
    application = import_application(name, "APPLICATION")
    with open_regular(path) as file, converted(application, verified(file, path, out), path, None) as backup:
        found = daemon.check_state(application, backup.state(), backup.header.cluster_id)
    lines = [("changed", each) for each in found.calls]
    if found.migrations and not found.error:
        cost = f"writes would wait for about {found.seconds:.1f} s, and {size(found.change_bytes)} be replicated"
        lines.append(("migrated", f"{', '.join(found.migrations)}: {cost}"))
    lines += [("warning", each) for each in found.timers]
    for heading, text in lines:
        out.text(f"{out.heading(heading.ljust(9))} {printable(text)}")
    verdict = "" if found.error else out.good(f"{application.name} can use the data in {printable(path)}")
    out.put("release_check", {name: each for name, each in found._asdict().items() if name != "tasks"}, verdict)
    out.flush()
    raise_if_failed(application, found, path)
    ctx.exit(ExitCode.HARMLESS if found.timers else ExitCode.OK)
