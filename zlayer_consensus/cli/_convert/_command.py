"""The command line of ``zconsensus convert``, and the backup that it writes."""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, redirect_stdout
from dataclasses import replace
from itertools import chain
from shutil import copyfileobj
from tempfile import TemporaryDirectory, TemporaryFile
from typing import BinaryIO, Final

import click

from ... import node  # which imports its modules when they are used
from ..._util.sync import sync_directory_of, sync_file
from ...errors import ClusterTooOld, ConsensusError, ExitCode
from ...node import Application
from ...raft import Membership
from ...storage import encode_backup
from .._application import import_application
from .._backup import back_up_directory, kept_stopped, left_out
from .._converter import Converter
from .._exit import CommandFailed
from .._files import open_regular
from .._log._directory import DataDirectory
from .._options import DIRECTORY, NEW_FILE, common_options
from .._output import Output, printable
from .._plugin import Importer, cli_plugins, importer_for
from .._verified import verified
from ._early import read_early_backup, read_early_directory
from ._machines import MachineConverter
from ._snapshot import OldSnapshot, read_backup

_MAX_ERROR_TEXT: Final = 2000


def _converter_for(application: Application, directory: str) -> Converter:
    for plugin in cli_plugins():
        converter = plugin.converter(application, directory)
        if converter is not None:
            return converter
    return MachineConverter(application, directory)


def _failed(source: str, error: Exception, way_out: str = "") -> CommandFailed:
    text = f"{source} cannot be converted: {node.describe(error, _MAX_ERROR_TEXT)}{way_out}"
    return CommandFailed(text, ExitCode.APPLICATION_FAILED)


def _read_snapshot(source: str, converter: Converter, stack: ExitStack, out: Output) -> OldSnapshot:
    """Return the snapshot in a backup or a directory. It can be read until ``stack`` is closed.

    :raises CommandFailed: if a node would read the data as it is.
    """
    is_directory = os.path.isdir(source)
    file: BinaryIO
    try:
        if is_directory:
            file = stack.enter_context(TemporaryFile(dir=converter.directory))  # noqa: SIM115  # the stack closes it
            back_up_directory(DataDirectory(source), file.write)
            file.seek(0)
        else:
            file = stack.enter_context(open_regular(source))
        backup = verified(file, source, out)
    except ClusterTooOld:
        if not is_directory:
            return read_early_backup(source)
        stack.enter_context(kept_stopped(source))
        return read_early_directory(source)

    application = converter.application
    try:
        node.declaration_of(application, application.make_machine()).check_newest(backup.end.membership)
    except ClusterTooOld:
        summary = backup.header.directory
        if summary is not None and summary.damage:
            converter.warnings.append(f"the data directory was damaged, so the result lacks {left_out(summary)}")
        return read_backup(backup)
    raise CommandFailed(f"{source} needs no conversion: this version reads it as it is", ExitCode.CONFIGURATION)


def _convert_snapshot(source: str, converter: Converter, target: BinaryIO, out: Output) -> None:
    """Write a backup that has only a snapshot, at the newest levels of this version and of the application."""
    with ExitStack() as stack:
        old = _read_snapshot(source, converter, stack, out)
        spool = stack.enter_context(TemporaryFile(dir=converter.directory))
        try:
            sizes = [spool.write(chunk) for chunk in chain(old.sessions, converter.convert_state(old.state))]
        except (ValueError, ConsensusError) as error:
            raise _failed(source, error, f". The commit {old.commit} of zlayer-consensus reads it") from error

        def chunks() -> Iterator[bytes]:
            spool.seek(0)
            return map(spool.read, sizes)

        application = converter.application
        declaration = node.declaration_of(application, application.make_machine())
        membership = Membership.initial(old.point.membership.members.values(), declaration.levels, declaration.schema)
        point = replace(old.point, membership=membership)
        target.writelines(encode_backup(point, chunks, old.cluster_id, old.cluster_name))

    if old.member is not None:
        last = old.point.last
        converter.warnings.append(
            f"this is the data of node {old.member} alone, up to entry {last.index} of term {last.term}. Use the "
            "member with the newest log, which has the highest term and then the highest entry; others may lack "
            "acknowledged writes"
        )


def _convert_export(source: str, importer: Importer, converter: Converter, target: BinaryIO) -> None:
    try:
        path = converter.convert_export(source)
    except (ValueError, ConsensusError) as error:
        raise _failed(source, error) from error
    with importer(path, converter.application, converter.directory, int(time.time() * 1000)) as backup:
        copyfileobj(backup, target)


@click.command("convert")
@click.argument("source", metavar="OLD", type=DIRECTORY)
@click.argument("path", metavar="NEW", type=NEW_FILE)
@click.option("--application", "name", required=True, metavar="MODULE:NAME", help="The application whose data it is.")
@common_options
def convert_command(source: str, path: str, name: str, out: Output) -> None:
    """Turn data that is too old for a node into the backup NEW, for zconsensus restore.

    OLD is a backup, an export, or the data directory of a stopped node. OLD is not changed. If you have the
    directories of several members, use the directory with the newest log; the command shows where each log ends.

    The application must still have the name, the types and the defaults that it had when it wrote the data.

    Only the old version of the toolkit can apply the commands in an old log. If commands follow the newest snapshot,
    the error names the commit of the toolkit to run once more, so that you can take a backup with it. A state that was
    saved with conversions of your own, or with files beside its chunks, cannot be converted; the error then names the
    commit that reads it.
    """
    if os.path.lexists(path):
        raise CommandFailed(f"{path} exists already", ExitCode.CONFIGURATION)
    parent = os.path.dirname(path) or "."
    if not os.path.isdir(parent):
        raise CommandFailed(f"{path} cannot be written: there is no directory {parent}", ExitCode.CONFIGURATION)

    beside = os.path.dirname(os.path.realpath(path))
    if os.path.commonpath([beside, os.path.realpath(source)]) == os.path.realpath(source):
        raise CommandFailed(f"{path} is inside {source}, which has to stay as it is", ExitCode.CONFIGURATION)

    # What the application prints must not get into the output.
    with TemporaryDirectory(".tmp", "zconsensus-", beside) as directory, redirect_stdout(sys.stderr):
        converter = _converter_for(import_application(name), directory)
        importer = None if os.path.isdir(source) else importer_for([source])
        made = os.path.join(directory, "backup")
        with open(made, "wb") as target:
            os.chmod(made, 0o600)
            if importer is None:
                _convert_snapshot(source, converter, target, out)
            else:
                _convert_export(source, importer, converter, target)
            target.flush()
            sync_file(target.fileno())
        os.rename(made, path)
    sync_directory_of(path)

    for warning in converter.warnings:
        out.note(warning)
    text = f"{printable(path)} is ready for zconsensus restore"
    out.put("converted", {"file": path, "warnings": converter.warnings}, text)
