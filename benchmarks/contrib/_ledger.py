"""The class that is measured beside dqlite."""

from __future__ import annotations

from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column

from zlayer_consensus.contrib.replicated import command, query
from zlayer_consensus.contrib.replicated.sqlite import ReplicatedDatabase

from . import _statements as sql

__all__ = ["Ledger"]

_Row = tuple[int, str, int]


class _Model(DeclarativeBase):
    pass


class _Account(_Model):
    __tablename__ = "accounts"

    id: Mapped[int] = mapped_column(primary_key=True)
    owner: Mapped[str]
    balance: Mapped[int]


class _Transfer(_Model):
    __tablename__ = "transfers"

    id: Mapped[int] = mapped_column(primary_key=True)
    source: Mapped[int]
    target: Mapped[int]
    cents: Mapped[int]


class Ledger(ReplicatedDatabase):
    migrations = {"tables": sql.SCHEMA}

    @command
    def insert(self, account: int, text: str) -> None:
        self.db.execute(sql.INSERT, [account, text])

    @command
    def transfer(self, source: int, target: int, cents: int) -> None:
        [(balance,)] = self.db.execute(sql.BALANCE_OF, [source])
        [_] = self.db.execute(sql.BALANCE_OF, [target])
        assert balance >= cents

        self.db.execute(sql.ADD, [-cents, source])
        self.db.execute(sql.ADD, [cents, target])
        self.db.execute(sql.RECORD, [source, target, cents])

    @command
    def transfer_by_orm(self, source: int, target: int, cents: int) -> None:
        session = self.db.session
        payer = session.get_one(_Account, source)
        payee = session.get_one(_Account, target)
        assert payer.balance >= cents

        payer.balance -= cents
        payee.balance += cents
        session.add(_Transfer(source=source, target=target, cents=cents))

    @command
    def load(self, rows: list[_Row]) -> None:
        self.db.executemany(sql.LOAD, rows)

    @command
    def load_json(self, rows: str) -> None:
        self.db.execute(sql.LOAD_JSON, [rows])

    @query
    def lookup(self, account: int) -> _Row:
        return self.db.execute(sql.LOOKUP, [account]).fetchone()

    @query
    def page(self, first: int) -> list[_Row]:
        return self.db.execute(sql.PAGE, [first]).fetchall()

    @query
    def totals(self) -> tuple[int, int, int, int]:
        return self.db.execute(sql.TOTALS).fetchone()
