"""SQLite, the same at every member of a cluster. Start it three times, with the arguments 1, 2 and 3."""

import json
import sqlite3
import sys
from dataclasses import dataclass

from klein import Klein

import zlayer_consensus as zc
from zlayer_consensus.sqlite import SqliteApplication


@dataclass(frozen=True)
class Select(zc.Query[list]):
    sql: str


def apply(db, statements, context):
    """Run ``[[sql, parameters], ...]`` in one transaction; return the rows of each statement."""
    return [db.execute(sql, parameters).fetchall() for sql, parameters in statements]


def select(db, query):
    return db.execute(query.sql).fetchall()


def pages(node):
    app = Klein()

    @app.route("/", methods=["POST"])
    async def change(request):
        return json.dumps(await node.propose(json.load(request.content)), default=bytes.hex)

    @app.route("/", methods=["GET"])
    async def read(request):
        sql = request.args[b"sql"][0].decode()
        return json.dumps(await node.query(Select(sql)), default=bytes.hex)

    @app.handle_errors(KeyError, ValueError, sqlite3.Error)
    def refuse(request, failure):
        request.setResponseCode(400)
        return f'{failure.value}\nPOST statements, such as [["INSERT INTO t VALUES (?)", [1]]], or GET ?sql=SELECT...\n'

    return app.resource()


database = SqliteApplication(apply, name="sql", query=select, exceptions_are_results=True, resource=pages)

if __name__ == "__main__":
    members = [zc.InitialMember(n, f"127.0.0.1:{7000 + n}", f"127.0.0.1:{8000 + n}") for n in (1, 2, 3)]
    zc.run(int(sys.argv[1]), members, f"sql{sys.argv[1]}", database)
