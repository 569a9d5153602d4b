"""The ledger as a machine with checkpoints, on the example that version 0.13 had for ``sqlite3``.

Several versions of the package run a copy of this file and of that example, so it imports nothing else from ``tests``.
"""

from __future__ import annotations

from hashlib import sha256
from typing import TYPE_CHECKING, Any

from zope.interface import implementer

import zlayer_consensus as zc
from zlayer_consensus.storage import IStateDigest

if TYPE_CHECKING or __package__:
    from tests.kits.applications.sqlite_accounts import Accounts, Book

    from . import _ledger_machine
else:  # this is the copy
    import _ledger_machine
    from sqlite_accounts import Accounts, Book


@implementer(IStateDigest)
class ItemAccounts(Accounts):
    """Each item is an account, whose balance says how often it was appended."""

    digest_kind = "all items"

    def execute(self, command: _ledger_machine.Append) -> _ledger_machine.Receipt:
        item = command.entry.item
        if item.endswith("!"):
            raise _ledger_machine.Forbidden(item)
        super().execute(Book(item, 1))
        return _ledger_machine.Receipt(command.source, sorted(command.entry.model_fields_set), command.weight)

    def items(self) -> list[str]:
        rows = self.db.execute("SELECT name, cents FROM accounts ORDER BY name")
        return [item for item, count in rows for _ in range(count)]

    def state_digest(self) -> bytes:
        return sha256(repr(self.items()).encode()).digest()


def _query(accounts: ItemAccounts, query: _ledger_machine.Items) -> tuple[int, list[str]]:
    items = accounts.items()
    return len(items), items[: query.limit]


application: zc.Application[Any, Any, Any] = zc.Application(
    ItemAccounts, name="machine", types=_ledger_machine.application.types, query=_query
)
