"""SQLite, the same at every member of a cluster. Run it with: zconsensus dev sql:Sql"""

import sqlite3
from typing import Any

import zlayer_consensus as zc
from zlayer_consensus.contrib import replicated
from zlayer_consensus.contrib.replicated.sqlite import ReplicatedDatabase


class WrongStatement(zc.DomainError):
    pass


class Sql(ReplicatedDatabase, refusals=WrongStatement):
    @replicated.command
    def execute(self, statements: list[tuple[str, list[Any]]]) -> list[list[tuple[Any, ...]]]:
        """Run statements with their parameters in one transaction; return the rows of each."""
        return [self.rows(sql, parameters) for sql, parameters in statements]

    @replicated.query
    def select(self, sql: str) -> list[tuple[Any, ...]]:
        return self.rows(sql, [])

    def rows(self, sql, parameters):
        try:
            return self.db.execute(sql, parameters).fetchall()
        except sqlite3.Error as error:
            raise WrongStatement(str(error)) from error
