"""``zconsensus backup``: saves a running cluster or the data of a stopped node in a file, or verifies one."""

from __future__ import annotations

import fcntl
import os
import socket
import stat
import sys
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, BinaryIO

import attrs
import click
import msgspec
from twisted.internet.defer import Deferred

from .._util.sync import sync_directory_of, sync_file
from ..errors import DeadlineExceeded, ExitCode, NoLog, NotLeader, StorageError
from ..node import application_of, decode_members, recorded_difference, shapes_in
from ..storage import (
    BACKUP_MAGIC,
    BackupFile,
    DirectoryBackup,
    DirectorySummary,
    Identity,
    Layout,
    history_backup,
    open_directory_history,
    read_run_ids,
)
from ._cluster._remote import Remote, cluster_command
from ._exit import CommandFailed
from ._files import open_regular, standard_input, standard_output
from ._log._directory import DataDirectory
from ._log._payload import describe_membership, plain_membership
from ._options import DIRECTORY, SNAPSHOTS, STREAM
from ._output import Output, at_time, printable
from ._verified import verified

if TYPE_CHECKING:  # importing it would slow down the commands that only read files
    from ..client import ClusterClient

_Write = Callable[[bytes], None]


# Taking a backup


def take(source: Callable[[_Write], None], path: str, out: Output) -> ExitCode:
    """Save a backup.

    The backup is verified as it arrives. The file gets its final name once it is complete and durable. On standard
    output, an incomplete backup lacks its final digest, so that verifying it fails.

    :param source: passes the bytes of the backup to the function that it is called with.
    :param path: the file, or ``-`` for standard output.
    :raises CommandFailed: if the source fails, or the backup is incomplete.
    """
    if path == "-":
        stream = standard_output()
        backup = _received(source, stream, out)
        stream.flush()
    else:
        temporary = f"{path}.tmp"
        with _made(temporary) as file:
            if os.path.exists(path):
                raise CommandFailed(f"{path} exists already", ExitCode.CONFIGURATION)
            backup = _received(source, file, out)
            file.flush()
            sync_file(file.fileno())
            os.rename(temporary, path)
        sync_directory_of(path)
    return _report(backup, path, out)


def _from_cluster(remote: Remote, stale: bool, out: Output, write: _Write) -> None:
    """Download a backup.

    :param stale: whether to save the state of a single member, without asking the leader.
    :raises CommandFailed: if the cluster does not respond or refuses.
    """

    def save(client: ClusterClient) -> Deferred[int]:
        return client.backup(write, stale=stale, timeout=remote.timeout)

    try:
        # A member that is cut off refuses only after a while, and the others are tried then.
        searching = attrs.evolve(remote, timeout=remote.long_timeout)
        searching.ask_for_snapshot(lambda client: save(client.at(remote.addresses[0]) if stale else client), out)
    except CommandFailed as error:
        cause = error.__cause__
        is_read_late = isinstance(cause, DeadlineExceeded) and "snapshot" not in cause.operation
        if not stale and (is_read_late or isinstance(cause, NotLeader)):
            hint = "without a leader, --stale saves the state of one member"
            raise CommandFailed(f"{error.message}\n{hint}", error.code) from error
        raise


def _require_stores(directory: DataDirectory) -> None:
    """Refuse a directory whose backup would lack data that is intact elsewhere.

    :raises NoLog: if one of the node's stores cannot be read here.
    """
    if "log" in directory.own_stores or not os.path.isdir(os.path.join(directory.path, "snap")):
        directory.require()  # otherwise a snapshot is worth saving even if the whole log is lost
    if directory.unseen_snapshots:
        with suppress(StorageError):  # the backup reports the damage
            if directory.examine()[1].index.purged.index:
                raise NoLog(f"the log needs a snapshot, but {directory.unseen_snapshots}")


@contextmanager
def kept_stopped(path: str) -> Iterator[None]:
    """Keep the node of a data directory from starting.

    :raises CommandFailed: if it is running.
    """
    with ExitStack() as stack:
        with suppress(FileNotFoundError):  # a copy of the directory may lack the file
            lock = stack.enter_context(open(os.open(Layout(path).lock, os.O_RDONLY | os.O_NONBLOCK), "rb"))
            try:
                fcntl.flock(lock, fcntl.LOCK_SH | fcntl.LOCK_NB)
            except BlockingIOError:
                process = lock.read(32).decode("ascii", "replace").strip()
                text = f"{path}: the node is running, as process {process}; stop it first"
                raise CommandFailed(text, ExitCode.DATA_DIRECTORY) from None
        yield


def back_up_directory(directory: DataDirectory, write: Callable[[bytes], object]) -> None:
    """Make a backup of a data directory. Its node cannot start meanwhile.

    :raises CommandFailed: if the node is running.
    :raises ConsensusError: see :class:`DirectoryBackup`.
    """
    _require_stores(directory)
    with kept_stopped(directory.path):
        backup = DirectoryBackup(directory.files, directory.path, directory.snapshots)
        for data in backup.contents(_cluster_name(backup.identity)):
            write(data)


def _check_difference(directory: DataDirectory, force: bool, out: Output) -> None:
    """Refuse the directory of a node that stands aside, because a backup does not record that.

    :param force: whether to save it nevertheless. Its data may be right, or all that is left.
    :raises CommandFailed: if it is refused.
    """
    try:
        index = recorded_difference(read_run_ids(directory.files, directory.path).known_run_ids)
    except StorageError:  # a damaged directory is saved, too
        return
    if not index:
        return

    finding = (
        f"the node of {directory.path} has found that its state differs from that of a majority after entry {index}, "
        "so its snapshot may be wrong"
    )
    if not force:
        remedy = (
            "Back up another member, or add --force if this one is right. Also add it if a majority is lost, because "
            "this log may have acknowledged writes that no other survivor has"
        )
        raise CommandFailed(f"{finding}. {remedy}", ExitCode.BROKEN_INVARIANT)
    out.note(f"{finding}. The backup does not record that, so restore cannot warn of it")


def _back_up_history(directory: DataDirectory, first: int, write: _Write) -> None:
    """Make a backup of a data directory that has the entries from ``first`` on. Its node may be running.

    :raises ConsensusError: see :func:`open_history`.
    """
    directory.require()
    with open_directory_history(directory.path, [first], directory.snapshots) as history:
        for data in history_backup(history, _cluster_name(history.identity)):
            write(data)


def _cluster_name(identity: Identity) -> str:
    return decode_members(identity.origin)[0] if identity.origin else ""


def _received(source: Callable[[_Write], None], target: BinaryIO, out: Output) -> BackupFile:
    """Write a backup to ``target``, and verify it in another thread."""
    sender, receiver = socket.socketpair()

    def write(data: bytes) -> None:
        target.write(data)
        try:
            sender.sendall(data)
        except OSError:
            raise _Damaged from None

    with ThreadPoolExecutor(1) as executor:
        verifying = executor.submit(_follow, receiver, out)
        with sender, suppress(_Damaged):  # verifying.result() raises the detailed error
            source(write)
        return verifying.result()


def _follow(receiver: socket.socket, out: Output) -> BackupFile:
    """Verify a backup as it arrives, and show the progress of the download."""
    with receiver, receiver.makefile("rb") as arriving:
        return verified(arriving, "the backup", out, "saving")


class _Damaged(Exception):
    """The verification has ended early, because the data that arrives is not a valid backup."""


@contextmanager
def _made(temporary: str) -> Iterator[BinaryIO]:
    """Create the temporary file, and lock it. Remove it if the block fails.

    An unfinished backup of that name is deleted rather than reused, because another user may own it, be able to read
    it, or have it open.

    :raises CommandFailed: if another backup is writing to it, or it is another kind of file.
    """
    if os.path.lexists(temporary):
        _remove_unfinished(temporary)
    with open(os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb") as file:
        _lock(temporary, file)
        try:
            yield file
        except BaseException:
            os.remove(temporary)
            raise


def _remove_unfinished(temporary: str) -> None:
    foreign = CommandFailed(
        f"{temporary} exists and is not an unfinished backup; move it, or choose another name", ExitCode.CONFIGURATION
    )
    if not stat.S_ISREG(os.lstat(temporary).st_mode):
        raise foreign
    # Open for writing, which an exclusive lock needs on NFS.
    with open(os.open(temporary, os.O_RDWR | os.O_NOFOLLOW | os.O_NONBLOCK), "rb") as file:
        _lock(temporary, file)
        if not BACKUP_MAGIC.startswith(file.read(len(BACKUP_MAGIC))):
            raise foreign
        os.remove(temporary)


def _lock(temporary: str, file: BinaryIO) -> None:
    """Lock the open temporary file.

    :raises CommandFailed: if another backup holds the lock, or has renamed or deleted it since it was opened here.
    """
    try:
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        if os.path.samestat(os.stat(temporary), os.fstat(file.fileno())):
            return
    except (BlockingIOError, FileNotFoundError):
        pass
    raise CommandFailed(f"another backup is writing to {temporary}", ExitCode.CONFIGURATION)


# Verifying a backup


def check(path: str, out: Output) -> ExitCode:
    """Verify a whole backup, and describe it.

    :param path: the file, or ``-`` for standard input.
    :raises CommandFailed: if it cannot be read.
    """
    with standard_input() if path == "-" else open_regular(path) as file:
        try:
            backup = verified(file, path, out)
        except CommandFailed as error:
            out.put("backup", {"file": path, "verdict": "rot", "problem": str(error)}, out.bad(printable(str(error))))
            return ExitCode.DATA_DAMAGED
    return _report(backup, path, out)


def _report(backup: BackupFile, path: str, out: Output) -> ExitCode:
    """Describe a verified backup, and return the exit code, which tells a script whether it is whole."""
    header = backup.header
    end = backup.end
    is_class = application_of(end.membership) and "evaluated" in shapes_in(end.membership.schema)
    version = "" if is_class else f", version {end.membership.levels.application}"
    is_damaged = header.directory is not None and header.directory.damage
    verdict = out.warning("from a damaged directory") if is_damaged else out.good("whole")
    lines = [
        f"{out.heading('backup')}  {printable(path)}: {backup.size:,} bytes, {verdict}",
        f"  cluster      {header.cluster_id.hex()}" + (f", {header.cluster_name!r}" if header.cluster_name else ""),
        f"  application  {printable(application_of(end.membership) or 'unknown')}{version}",
        f"  state        as of entry {end.last.index} (term {end.last.term}), {at_time(end.time_ms)}",
        f"  members      {describe_membership(end.membership)}",
    ]
    if (directory := header.directory) is not None:
        snapshot = f"a snapshot at entry {header.snapshot.last.index}" if header.manifest else "no snapshot"
        lines.append(f"  log          {snapshot}; entries up to {backup.commit_index} are known to be committed")
        lines += [f"  damage       {out.warning(printable(each))}" for each in directory.damage]
        lines += [f"  left out     {out.warning(left_out(directory))}"] if directory.damage else []
    if header.stale_of is not None:
        alone = f"this is the state of node {header.stale_of} alone, taken without a leader"
        lines.append("  " + out.warning(f"{alone}: the newest writes may be missing"))
    out.put("backup", backup_fields(backup, path), "\n".join(lines))
    return ExitCode.HARMLESS if is_damaged else ExitCode.OK


def backup_fields(backup: BackupFile, path: str) -> dict[str, Any]:
    """Describe a verified backup as JSON."""
    header = backup.header
    end = backup.end
    directory = header.directory and msgspec.structs.asdict(header.directory)
    return {
        "file": path,
        "verdict": "clean",
        "bytes": backup.size,
        "parts": len(header.parts),
        "cluster_id": header.cluster_id.hex(),
        "cluster_name": header.cluster_name,
        "application": application_of(end.membership),
        "application_version": end.membership.levels.application,
        "stale_of": header.stale_of,
        "snapshot_index": header.snapshot.last.index,
        "commit_index": backup.commit_index,
        "index": end.last.index,
        "term": end.last.term,
        "time_ms": end.time_ms,
        "elapsed_ms": end.elapsed_ms,
        "membership": plain_membership(end.membership),
        "directory": directory and {**directory, "incarnation": directory["incarnation"].hex()},
    }


def left_out(directory: DirectorySummary) -> str:
    """Say which entries the backup of a damaged directory lacks."""
    last = directory.last_index
    committed = directory.found_commit_index
    if directory.found_index <= last:
        return f"no entry that the directory still shows; the damage may hide entries after {last}"
    known = f"those up to {committed} were committed" if committed > last else "none is known to be committed"
    return f"entries {last + 1} to {directory.found_index}; {known}"


# The command line


@click.command("backup")
@click.argument("path", metavar="FILE", type=STREAM)
@click.option(
    "--stale",
    is_flag=True,
    help="Save the state of one member, without asking the leader. The newest writes may be missing.",
)
@click.option("--directory", type=DIRECTORY, metavar="DIR", help="Save the data directory of a stopped node.")
@click.option(
    "--from",
    "first",
    type=click.IntRange(1),
    metavar="INDEX",
    help="With --directory, keep the log from this entry on, for restore --before. The node may be running.",
)
@SNAPSHOTS
@click.option("--force", is_flag=True, help="With --directory, also save a node whose state is known to differ.")
@click.option("--verify", is_flag=True, help="Verify FILE and describe it, instead of taking a backup.")
@cluster_command
@click.pass_context
def backup_command(
    ctx: click.Context,
    remote: Remote,
    out: Output,
    path: str,
    stale: bool,
    directory: str | None,
    first: int | None,
    snapshots: str | None,
    force: bool,
    verify: bool,
) -> None:
    """Save the state of a running cluster in FILE, or write it to standard output if FILE is "-".

    The backup contains every write that was acknowledged before the command started, and the cluster keeps running. The
    member that serves the backup first takes a snapshot, so --timeout has to allow for a snapshot. The command writes a
    temporary file, and renames it to FILE when the backup is complete, verified and synced. Only the owner can read it.

    While a majority of the members is down, there is no leader, and a normal backup fails. --stale then saves the state
    that one member has applied, which may lack writes that --directory would find in the member's log:

    \b
      zconsensus backup --stale --endpoints 10.0.0.2:8001 node-2.backup

    A member whose state differs from the majority's refuses even a stale backup. If its state is the correct one, see
    docs/repair/states-differ.rst.

    --directory saves what is intact in the data directory of a stopped node, and changes nothing there. The backup has
    the newest intact snapshot and the log entries after it, including entries that may not be committed. If an entry is
    damaged, the backup ends before that entry, and the command lists the damage and the entries that it has left out.
    The command then exits with 1, and a later --verify does too, although you can restore the backup. If neither a
    snapshot nor the start of the log is intact, there is no backup.

    With --from, the backup starts from an older snapshot if necessary, so that it has the entry INDEX and all later
    entries. It can go back as far as zconsensus log replay can. The node may be running, but its data must be intact.

    The directory of a member that stands aside is refused, because restore could not tell that its state differs. Add
    --force if that member's state is the correct one, or if a majority is lost.

    Exit codes: 0 complete, 1 the backup is usable but DIR was damaged or had no log, 2 --from is out of reach, 4 the
    node of DIR is running or has its data elsewhere, 5 FILE is damaged or too little in DIR is intact, 6 a file cannot
    be read, 7 the state in DIR is known to differ, 14 the cluster does not respond or refuses.
    """
    if verify + stale + (directory is not None) > 1:
        raise click.UsageError("--stale, --directory and --verify cannot be combined")
    if verify:
        ctx.exit(check(path, out))
    if directory is not None and path != "-" and Path(path).resolve().is_relative_to(Path(directory).resolve()):
        raise click.UsageError(f"{path} is in the data directory; choose another place")
    if directory is None and snapshots is not None:
        raise click.UsageError("--snapshots needs --directory")
    if directory is None and first is not None:
        raise click.UsageError("--from needs --directory")
    if directory is None and force:
        raise click.UsageError("--force needs --directory")

    found = None if directory is None else DataDirectory(directory, snapshots)
    if found is not None:
        _check_difference(found, force, out)

    if found is None:
        source = partial(_from_cluster, remote, stale, out)
    elif first is None:
        source = partial(back_up_directory, found)
    else:
        source = partial(_back_up_history, found, first)
    # If the backup goes to standard output, messages go to standard error.
    code = take(source, path, out.on(sys.stderr) if path == "-" else out)
    if found is not None and not found.has_log:
        out.note(f"the backup has only a snapshot, and lacks every later write; {found.ask_for_log}")
        code = ExitCode.HARMLESS
    ctx.exit(code)
