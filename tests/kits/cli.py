"""Helpers for tests of the command line: data directories on the real file system, and running the program."""

from __future__ import annotations

import json
import os
import random
import ssl
import stat
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from click.testing import CliRunner, Result
from twisted.trial.unittest import SynchronousTestCase

from tests.kits.storage.log_store import SILENT, records_in, result
from tests.kits.storage.snapshots import save
from zlayer_consensus._encoding import cbor
from zlayer_consensus.cli import program
from zlayer_consensus.raft import (
    TOOLKIT_LEVEL,
    Entry,
    EntryKind,
    FeatureLevels,
    HardState,
    LogId,
    LogWrite,
    Member,
    Membership,
    SnapshotPoint,
)
from zlayer_consensus.storage import FileLogStore, FileStateMachine, Identity, InlineExecutor
from zlayer_consensus.storage._log.record import SECTOR, RecordHeader

CLUSTER = b"c" * 16
START_MS = 1_700_000_000_000
NOBODY = 65534
"""The id of a user that is not root."""


def incarnation(node_id: int) -> bytes:
    """Returns the incarnation that :func:`open_log` gives a node."""
    return random.Random(f"node {node_id}").randbytes(16)


def members(*ids: int) -> Membership:
    """Makes a configuration of voters."""
    voters = [Member(n, incarnation(n), f"host-{n}:7001", f"host-{n}:8001") for n in ids]
    return Membership.initial(voters, FeatureLevels(TOOLKIT_LEVEL, 1))


MEMBERSHIP = members(1, 2, 3)


def put(index: int, term: int = 1, value: bytes = b"") -> Entry:
    """Makes an entry whose command is a key and its value, in client session 2."""
    payload = cbor.dumps([b"key-%d" % index, value or b"value-%d" % index])
    return Entry.make(index, term, EntryKind.COMMAND, payload, START_MS + index, index, 2, index)


def config(index: int, membership: Membership = MEMBERSHIP) -> Entry:
    """Makes a configuration entry."""
    return Entry.make(index, 1, EntryKind.CONFIG, membership.encode(), START_MS + index)


def noop(index: int, term: int = 1) -> Entry:
    """Makes a no-op."""
    return Entry.make(index, term, EntryKind.NOOP, b"", START_MS + index)


def open_log(directory: Path, node_id: int = 1, cluster: bytes = CLUSTER, size: int = 16 << 10) -> FileLogStore:
    """
    Opens a log on the real file system, with segments of ``size`` bytes. Its calls complete at once.

    A new log joins ``cluster``, unless that is empty.
    """
    made = not (directory / "identity").exists()
    log = FileLogStore(
        directory,
        node_id,
        executor=InlineExecutor(),
        segment_bytes=size,
        random_bytes=random.Random(f"node {node_id}").randbytes,
    )
    log.log = SILENT
    result(log.open())
    result(log.space(0))  # this repairs the log, as the first write of a node does
    (directory / "snap").mkdir(exist_ok=True)  # as the snapshot store of a node does
    if made and cluster:
        result(log.adopt(Identity(node_id, b"", cluster)))
    return log


@contextmanager
def log_in(directory: Path, node_id: int = 1, cluster: bytes = CLUSTER, size: int = 16 << 10) -> Iterator[FileLogStore]:
    """Opens a log as :func:`open_log` does, and closes it at the end of the block."""
    log = open_log(directory, node_id, cluster, size)
    yield log
    result(log.close())


def write(log: FileLogStore, *entries: Entry, commit: int = 0, term: int = 0, after: int | None = None) -> None:
    """Appends entries durably, after truncating the log to the index ``after`` if that is given."""
    state = HardState(term or (entries[-1].term if entries else 1), 1, commit)
    result(log.write(LogWrite(truncate_after=after, entries=entries, hard_state=state)))


def make_log(directory: Path, last: int = 60, node_id: int = 1, membership: Membership = MEMBERSHIP) -> None:
    """Makes a log and closes it: a configuration, a no-op, then puts, one record each."""
    with log_in(directory, node_id) as log:
        write(log, config(1, membership), noop(2))
        for index in range(3, last + 1):
            write(log, put(index), commit=index - 1)


def purge(directory: Path, index: int, term: int = 1) -> None:
    """Purges a log up to an entry."""
    with log_in(directory) as log:
        result(log.purge(LogId(term, index)))


def save_snapshot(
    directory: Path,
    index: int,
    term: int = 1,
    chunks: tuple[bytes, ...] = (b"state" * 100,),
    membership: Membership = MEMBERSHIP,
) -> None:
    """Saves a snapshot, and closes the store."""
    store = FileStateMachine(directory, {}, lambda state, command: None, executor=InlineExecutor(), part_bytes=400)
    result(store.open())
    point = SnapshotPoint(LogId(term, index), membership, START_MS + index)
    save(store, point, chunks)
    result(store.close())


def segments(directory: Path) -> list[Path]:
    """Lists the segment files, oldest first."""
    return sorted((directory / "wal").glob("*.seg"))


def records(path: Path) -> list[RecordHeader]:
    """Lists the headers of the records in a segment file."""
    return records_in(path.read_bytes())


def overwrite(path: Path, offset: int, data: bytes) -> None:
    """Damages a file."""
    with path.open("r+b") as file:
        file.seek(offset)
        file.write(data)


def flip(path: Path, offset: int) -> None:
    """Flips one bit."""
    overwrite(path, offset, bytes([path.read_bytes()[offset] ^ 1]))


def tear_last_record(directory: Path) -> int:
    """
    Zeroes the last mark and the first sector of the record before it, and returns that record's position.

    The rest of the record stays, so it has to span several sectors.
    """
    path = segments(directory)[-1]
    last, mark = records(path)[-2:]
    overwrite(path, mark.position, bytes(SECTOR))
    overwrite(path, last.position, bytes(SECTOR))
    return last.position


def add_torn_record(directory: Path, index: int = 61) -> int:
    """Appends a record that is torn as if by a crash, and returns its position."""
    with log_in(directory) as log:
        write(log, put(index, value=b"v" * 3000), commit=index - 1)
    return tear_last_record(directory)


def fingerprint(directory: Path) -> dict[str, tuple[bytes, int, int]]:
    """Returns the content, modification time and mode of everything below a directory."""
    found = {}
    for path in [directory, *sorted(directory.rglob("*"))]:
        status = os.stat(path)
        content = path.read_bytes() if path.is_file() else b""
        found[str(path)] = (content, status.st_mtime_ns, status.st_mode)
    return found


class CliTestCase(SynchronousTestCase):
    """Runs the program on a temporary directory."""

    def setUp(self) -> None:
        # Not below the checkout, which other users may not be allowed to enter.
        self.root = Path(self.enterContext(TemporaryDirectory()))
        self.data = self.root / "node-1"

    def give_away(self) -> None:
        """Changes the owner of all files to another user. Skips the test unless it runs as root."""
        if os.geteuid() != 0:
            self.skipTest("needs root")
        if not all(path.stat().st_mode & stat.S_IXOTH for path in self.root.parents):
            self.skipTest("needs a TMPDIR that other users may enter")
        for path in [self.root, *self.root.rglob("*")]:
            os.chown(path, NOBODY, NOBODY)

    def serve(self, handler: type[BaseHTTPRequestHandler], tls: ssl.SSLContext | None = None) -> str:
        """Serves HTTP requests until the end of the test, and returns the URL."""
        server = HTTPServer(("127.0.0.1", 0), handler)
        if tls is not None:
            server.socket = tls.wrap_socket(server.socket, server_side=True)
        thread = threading.Thread(target=server.serve_forever, kwargs={"poll_interval": 0.01})
        thread.start()
        self.addCleanup(server.server_close)
        self.addCleanup(thread.join)
        self.addCleanup(server.shutdown)
        return f"{'https' if tls else 'http'}://127.0.0.1:{server.server_port}"

    def run_program(self, *arguments: object, exit_code: int = 0, **options: Any) -> Result:
        """Runs ``zconsensus``, and checks its exit code."""
        found = CliRunner().invoke(program, [*map(str, arguments)], **options)
        self.assertEqual(exit_code, found.exit_code, found.output)
        return found

    def run_log(self, *arguments: object, exit_code: int = 0, **options: Any) -> Result:
        """Runs ``zconsensus log``, and checks exit code and that nothing was written."""
        before = fingerprint(self.root)
        found = self.run_program("log", *arguments, exit_code=exit_code, **options)
        self.assertEqual(before, fingerprint(self.root))
        return found

    def lines(self, *arguments: object, exit_code: int = 0) -> list[dict[str, Any]]:
        """Runs a command with ``--json`` and returns its objects."""
        found = self.run_log(*arguments, "--json", exit_code=exit_code)
        return [json.loads(line) for line in found.stdout.splitlines()]

    def of_kind(self, kind: str, *arguments: object, exit_code: int = 0) -> list[dict[str, Any]]:
        """Returns the objects of one kind."""
        return [line for line in self.lines(*arguments, exit_code=exit_code) if line["kind"] == kind]

    def verdict(self, command: str, *arguments: object, exit_code: int = 0) -> dict[str, Any]:
        """Returns the verdict, which is the last line."""
        last = self.lines(command, self.data, *arguments, exit_code=exit_code)[-1]
        self.assertEqual("verdict", last["kind"])
        self.assertEqual(exit_code, last["exit_code"])
        return last
