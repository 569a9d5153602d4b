"""The SQL that both ``ReplicatedDatabase`` and dqlite run."""

from typing import Final

ACCOUNTS: Final = 10_000
PAGE_ROWS: Final = 1000
_BALANCE: Final = 1_000_000

SCHEMA: Final = f"""
    CREATE TABLE accounts (id INTEGER PRIMARY KEY, owner TEXT, balance INTEGER);
    CREATE TABLE events (id INTEGER PRIMARY KEY, account INTEGER, text TEXT);
    CREATE TABLE transfers (id INTEGER PRIMARY KEY, source INTEGER, target INTEGER, cents INTEGER);
    CREATE TABLE loaded (number INTEGER, owner TEXT, balance INTEGER);
    WITH RECURSIVE numbers (n) AS (SELECT 0 UNION ALL SELECT n + 1 FROM numbers WHERE n < {ACCOUNTS - 1})
    INSERT INTO accounts SELECT n, 'owner ' || n, {_BALANCE} FROM numbers
"""

INSERT: Final = "INSERT INTO events (account, text) VALUES (?, ?)"

BALANCE_OF: Final = "SELECT balance FROM accounts WHERE id = ?"
ADD: Final = "UPDATE accounts SET balance = balance + ? WHERE id = ?"
RECORD: Final = "INSERT INTO transfers (source, target, cents) VALUES (?, ?, ?)"

LOOKUP: Final = "SELECT id, owner, balance FROM accounts WHERE id = ?"
PAGE: Final = f"SELECT id, owner, balance FROM accounts WHERE id >= ? ORDER BY id LIMIT {PAGE_ROWS}"

LOAD: Final = "INSERT INTO loaded VALUES (?, ?, ?)"
LOAD_JSON: Final = "INSERT INTO loaded SELECT value ->> 0, value ->> 1, value ->> 2 FROM json_each(?)"

TOTALS: Final = f"""
    SELECT
        (SELECT count(*) FROM events),
        (SELECT count(*) FROM transfers),
        (SELECT sum(id * (balance - {_BALANCE})) FROM accounts),
        (SELECT count(*) FROM loaded WHERE owner = 'owner ' || number AND balance = number)
"""
"""The third value changes with the accounts and the cents of each transfer."""
