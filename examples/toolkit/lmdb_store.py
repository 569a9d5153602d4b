"""A state machine on LMDB that survives a restart. A subclass adds ``execute``, and uses only the methods for rows."""

import json
from contextlib import contextmanager
from errno import EDQUOT, EIO, ENOSPC, EROFS
from hashlib import sha256
from itertools import islice, takewhile

import lmdb
from zope.interface import implementer

import zlayer_consensus as zc
from zlayer_consensus.errors import StorageFailed, StorageFull
from zlayer_consensus.storage import ICheckpoints, IRestoresInPlace, IStateDigest

FORMAT = b"rows 1"
DAMAGE = (lmdb.CorruptedError, lmdb.PageNotFoundError, lmdb.PanicError)


@implementer(zc.IStateMachine, ICheckpoints, IRestoresInPlace, IStateDigest)
class Store:
    """All tables and indexes are rows of one database, so snapshots and the digest cannot miss a new one."""

    digest_kind = "xor of rows 1"
    restore_commit_bytes = 8_000_000  # so that no commit is large

    # Rows. A name is a string, and a value is anything that JSON can hold.

    def get(self, table, name, default=None):
        value = self._txn.get(key_of(table, name), db=self._rows)
        return default if value is None else json.loads(value)

    def put(self, table, name, value):
        """Write a row, or delete it if the value is None."""
        self._write(key_of(table, name), None if value is None else json.dumps(value).encode())

    def scan(self, table, prefix="", *, start="", limit):
        """List the names with a prefix, in order, and their values. A checkpoint would end a cursor."""
        wanted = key_of(table, prefix)
        cursor = self._txn.cursor(self._rows)
        found = cursor if cursor.set_range(key_of(table, max(prefix, start))) else ()
        rows = islice(takewhile(lambda row: row[0].startswith(wanted), found), limit)
        return [(key.partition(b"\0")[2].decode(), json.loads(value)) for key, value in rows]

    def _write(self, key, value):
        with disk_errors():
            old = self._txn.pop(key, db=self._rows) if value is None else self._txn.replace(key, value, db=self._rows)
            digest = int.from_bytes(self.state_digest()) ^ row_hash(key, old) ^ row_hash(key, value)
            self._txn.put(b"digest", digest.to_bytes(32), db=self._node)

    # What the node calls.

    def open(self, directory):
        # Without metasync, a commit is atomic, but a power cut may undo it. Never use sync=False.
        self._env = lmdb.open(directory, map_size=1 << 38, max_dbs=2, metasync=False)
        self._rows, self._node = self._env.open_db(b"rows"), self._env.open_db(b"node")
        self._txn = self._env.begin(write=True)

    def close(self):
        self._env.close()  # without a commit

    def checkpoint(self, record):
        with disk_errors():
            self._txn.put(b"record", record, db=self._node)
            self._txn.commit()
            self._txn = self._env.begin(write=True)

    def drop_checkpoint(self):
        with disk_errors():
            self._txn.delete(b"record", db=self._node)

    def last_checkpoint(self):
        return self._txn.get(b"record", b"", db=self._node)

    def state_digest(self):
        return self._txn.get(b"digest", bytes(32), db=self._node)

    def apply(self, command, context):
        outer = self._txn
        try:
            with disk_errors(), self._env.begin(write=True, parent=outer) as self._txn:  # a refusal undoes this one
                return self.execute(command, context)
        finally:
            self._txn = outer

    def snapshot(self, version):
        return self._chunks(self._env.begin())  # the reader begins now, so it sees the last commit, and no later one

    def _chunks(self, reader):
        with reader:
            yield FORMAT
            chunk = bytearray()
            for key, value in reader.cursor(self._rows):
                chunk += key + b"\xff" + value + b"\xff"  # UTF-8 never has that byte
                if len(chunk) > 20_000:
                    yield bytes(chunk)
                    chunk.clear()
            yield bytes(chunk)

    async def restore(self, chunks):
        if await anext(chunks, None) != FORMAT:
            raise ValueError("this is not a snapshot of rows")
        with disk_errors():
            self._txn.drop(self._rows, delete=False)
            self._txn.delete(b"digest", db=self._node)
        size = 0
        async for chunk in chunks:
            parts = chunk.split(b"\xff")
            for key, value in zip(parts[:-1:2], parts[1::2], strict=True):
                self._write(key, value)
            size += len(chunk)
            if size > self.restore_commit_bytes:
                self.checkpoint(b"")
                size = 0


def key_of(table, name):
    key = f"{table}\0{name}".encode()
    if len(key) > 511:  # LMDB would raise an exception, and that would stop every member
        raise zc.DomainError("name_too_long", f"a name in {table} is too long")
    return key


def row_hash(key, value):
    return 0 if value is None else int.from_bytes(sha256(key + b"\xff" + value).digest())


@contextmanager
def disk_errors():
    try:
        yield
    except lmdb.Error as error:
        code = getattr(error, "code", 0)
        if code in (ENOSPC, EDQUOT):
            raise StorageFull("write", "the database", str(error)) from error
        if code in (EIO, EROFS) or isinstance(error, DAMAGE):
            raise StorageFailed("write", "the database", str(error)) from error
        raise
