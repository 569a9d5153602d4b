"""SQLite, the same at every member of a cluster. Start it three times, with the arguments 1, 2 and 3."""

import json
import sqlite3
import sys
from contextlib import closing, contextmanager
from datetime import UTC, datetime
from functools import partial
from random import Random
from tempfile import TemporaryDirectory

from klein import Klein
from twisted.internet.threads import deferToThread
from zope.interface import implementer

import zlayer_consensus as zc

PLAIN = sqlite3.connect(":memory:")
DATES = {name: name for name in ("date", "datetime", "julianday", "strftime", "time", "timediff", "unixepoch")}
DATES |= {"current_date": "date", "current_time": "time", "current_timestamp": "datetime"}
# Functions whose results depend on the connection or the machine, and are not in a snapshot.
LOCAL = ("changes", "last_insert_rowid", "sqlite_source_id", "sqlite_version", "total_changes")
FORBIDDEN = {getattr(sqlite3, f"SQLITE_CREATE_TEMP_{kind}") for kind in ("INDEX", "TABLE", "TRIGGER", "VIEW")}
FORBIDDEN |= {sqlite3.SQLITE_ATTACH, sqlite3.SQLITE_PRAGMA, sqlite3.SQLITE_SAVEPOINT, sqlite3.SQLITE_TRANSACTION}
# Errors that a statement causes on every member. All others, such as a full disk, are local to one machine.
REFUSALS = {getattr(sqlite3, f"SQLITE_{each}") for each in ("AUTH", "CONSTRAINT", "ERROR", "MISMATCH", "TOOBIG")}


def authorize(action, _, name, *rest):
    forbidden = name in LOCAL if action == sqlite3.SQLITE_FUNCTION else action in FORBIDDEN
    return sqlite3.SQLITE_DENY if forbidden else sqlite3.SQLITE_OK


@contextmanager
def refusing(refusals=REFUSALS):
    """Turn a statement's error into its result. Any other error stops the node before its state can diverge."""
    try:
        yield
    except (sqlite3.Error, TypeError, ValueError, OverflowError) as error:
        if getattr(error, "sqlite_errorcode", sqlite3.SQLITE_ERROR) & 0xFF not in refusals:
            raise
        raise zc.DomainError("sql", str(error)) from error


@implementer(zc.IStateMachine)
class Database:
    """A database in a temporary file, so that threads can read it while it changes. The log makes it durable."""

    def __init__(self, in_thread=deferToThread):
        self.in_thread = in_thread
        self.open(TemporaryDirectory())

    def open(self, directory):
        db = sqlite3.connect(f"{directory.name}/db", isolation_level=None)
        db.executescript("PRAGMA journal_mode = WAL; PRAGMA synchronous = OFF; PRAGMA foreign_keys = ON")
        for name, function in DATES.items():
            db.create_function(name, -1, partial(self.date, function))
        for name in LOCAL:  # the authorizer does not see them in a column's default
            db.create_function(name, -1, lambda *_: 1 / 0)
        db.create_function("random", 0, lambda: self.random.getrandbits(64) - (1 << 63))
        db.create_function("randomblob", 1, lambda size: self.random.randbytes(size))
        self.db, self.directory = db, directory

    def date(self, function, *values):
        """Call one of SQLite's date functions, with "now" as the time at which the leader received the command."""
        values = [self.now if str(value).lower() == "now" else value for value in values]
        at = 1 if function == "strftime" else 0
        if len(values) == at or str(values[at]).startswith("subsec"):
            values.insert(at, self.now)
        if {"localtime", "utc"} & {str(value).lower() for value in values}:
            raise ValueError("the members may be in different time zones")
        return PLAIN.execute(f"SELECT {function}({', '.join('?' * len(values))})", values).fetchone()[0]

    def apply(self, statements, context):
        """Run ``[[sql, parameters], ...]`` in one transaction; return the rows of each statement."""
        self.now = datetime.fromtimestamp(context.time_ms / 1000, UTC).isoformat(" ", "milliseconds")
        self.random = Random(context.index)
        with refusing(), self.db:
            self.db.execute("BEGIN")
            self.db.set_authorizer(authorize)
            try:
                return [self.db.execute(sql, parameters).fetchall() for sql, parameters in statements]
            finally:
                self.db.set_authorizer(None)

    def reader(self):
        """Return a connection that sees the current state, whatever changes later."""
        reader = sqlite3.connect(f"{self.directory.name}/db", isolation_level=None, check_same_thread=False)
        reader.executescript("PRAGMA query_only = ON; BEGIN; SELECT * FROM sqlite_schema")  # begins when it reads
        reader.set_authorizer(authorize)
        return reader

    def snapshot(self, version):
        return pieces(self.in_thread(back_up, self.reader()))

    async def restore(self, chunks):
        directory = TemporaryDirectory()
        with open(f"{directory.name}/db", "wb") as file:
            async for chunk in chunks:
                file.write(chunk)
            assert file.tell(), "SQLite takes an empty file for an empty database"
        former, files = self.db, self.directory
        self.open(directory)
        former.close()
        files.cleanup()


def back_up(reader):
    with closing(reader), TemporaryDirectory() as directory, closing(sqlite3.connect(f"{directory}/db")) as copy:
        reader.backup(copy)
        return open(f"{directory}/db", "rb")


def pieces(copying):
    copies = []
    copying.addCallback(copies.append)
    if not copies:
        yield copying  # the node applies other commands until the thread is done
    with copies.pop() as copy:
        yield from iter(partial(copy.read, 1 << 18), b"")


def query(sql, reader):
    with closing(reader), refusing({*REFUSALS, sqlite3.SQLITE_READONLY}):
        return json.dumps(reader.execute(sql).fetchall(), default=bytes.hex)


def pages(node):
    app = Klein()

    @app.route("/", methods=["POST"])
    async def change(request):
        return json.dumps(await node.propose(json.load(request.content)), default=bytes.hex)

    @app.route("/", methods=["GET"])
    async def read(request):
        return await deferToThread(query, request.args[b"sql"][0].decode(), await node.read_state(Database.reader))

    @app.handle_errors(KeyError, ValueError)
    def refuse(request, _failure):
        request.setResponseCode(400)
        return 'POST statements, such as [["INSERT INTO t VALUES (?)", [1]]], or GET ?sql=SELECT...\n'

    return app.resource()


if __name__ == "__main__":
    members = [zc.InitialMember(n, f"127.0.0.1:{7000 + n}", f"127.0.0.1:{8000 + n}") for n in (1, 2, 3)]
    zc.run(int(sys.argv[1]), members, f"sql{sys.argv[1]}", zc.Application(Database, resource=pages))
