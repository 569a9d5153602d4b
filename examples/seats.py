"""Seat reservations in SQLite, at version 2. Start it three times, with the arguments 1, 2 and 3."""

import sys
from dataclasses import dataclass

import zlayer_consensus as zc
from zlayer_consensus.sqlite import SqliteApplication

HOLD_MS = 600_000
MIGRATIONS = {
    1: """
        CREATE TABLE seats (seat TEXT PRIMARY KEY, name TEXT NOT NULL, held_until INTEGER);
        CREATE INDEX holds ON seats (held_until);
    """,
    2: "ALTER TABLE seats RENAME name TO customer",
}


@dataclass(frozen=True)
class Hold:
    seat: str
    customer: str


@dataclass(frozen=True)
class Buy:
    seat: str
    customer: str


@dataclass(frozen=True)
class Customer(zc.Query[str | None]):
    seat: str


def customer_column(db):
    """The tables are those of version 1 until all members run version 2."""
    return "customer" if db.version >= 2 else "name"


def apply(db, command, context):
    values = [command.seat, command.customer]
    if isinstance(command, Hold):  # the primary key refuses a seat that is taken
        db.execute("INSERT INTO seats VALUES (?, ?, ?)", [*values, context.elapsed_ms + HOLD_MS])
        return "held"
    if not db.execute(
        f"UPDATE seats SET held_until = NULL WHERE seat = ? AND {customer_column(db)} = ?", values
    ).rowcount:
        raise zc.DomainError("not_held", f"{command.customer} does not hold {command.seat}")
    return "sold"


def next_expiry(db):
    return db.execute("SELECT min(held_until) FROM seats").fetchone()[0]


def release_seats(db, context):
    db.execute("DELETE FROM seats WHERE held_until <= ?", [context.elapsed_ms])


def customer_of(db, query):
    row = db.execute(f"SELECT {customer_column(db)} FROM seats WHERE seat = ?", [query.seat]).fetchone()
    return row and row[0]


seats = SqliteApplication(
    apply,
    name="seats",
    migrations=MIGRATIONS,
    types=zc.declare_raft_types(Hold | Buy, str, client_commands=Hold | Buy, client_queries=Customer),
    query=customer_of,
    next_timer=next_expiry,
    on_timer=release_seats,
)

if __name__ == "__main__":
    members = [zc.InitialMember(n, f"127.0.0.1:{7000 + n}", f"127.0.0.1:{8000 + n}") for n in (1, 2, 3)]
    zc.run(int(sys.argv[1]), members, f"seats{sys.argv[1]}", seats)
