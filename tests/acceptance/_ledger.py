"""A list of items as a state machine, also with a migration, checkpoints or leases, and a client for it.

Several versions of the package run a copy of this file and of the modules ``_ledger_*``, so it imports nothing else
from ``tests``.
"""

from __future__ import annotations

import os
import sys
from importlib import import_module
from ipaddress import IPv4Address
from typing import TYPE_CHECKING, Any

import zlayer_consensus as zc
from zlayer_consensus import blocking

if TYPE_CHECKING or __package__:
    from . import _ledger_database, _ledger_leases, _ledger_machine
    from ._ledger_client import keep_calling
    from ._ledger_models import Entry
else:  # this is the copy
    import _ledger_database
    import _ledger_leases
    import _ledger_machine
    from _ledger_client import keep_calling
    from _ledger_models import Entry

FORMER = "LEDGER_RUNS_FORMER"
"""This variable is in the environment of the processes that run the former version of the package."""
_TIMEOUT = 60.0
"""Seconds for each call: on a busy machine, an election may take several attempts while a member is down."""

if FORMER in os.environ:
    _ledger_migration: Any = _ledger_machine
else:
    _ledger_migration = import_module(_ledger_machine.__name__.replace("machine", "migration"))

machine = _ledger_machine.application
migration = _ledger_migration.application
checkpoints = _ledger_database.application
leases = _ledger_leases.application
KINDS = {kind: f"ledger:{kind}" for kind in ("machine", "migration", "checkpoints", "leases")}


class Ledger:
    """A blocking client for any of the ``KINDS``. The cluster refuses an item that ends with ``!``."""

    def __init__(self, kind: str, addresses: list[str], discover: bool = True) -> None:
        self._module: Any = _ledger_migration if kind == "migration" else _ledger_machine
        self.client: Any = blocking.ApplicationClient(
            leases if kind == "leases" else self._module.application,
            addresses,
            token=os.environ["ZCONSENSUS_TOKEN"],
            discover=discover,
            timeout=_TIMEOUT,
        )

    def append(self, item: str, timeout: float | None) -> None:
        """Check that the values of the call, of its result and of its refusal arrive."""
        entry = Entry(item=item, note="")
        source = IPv4Address("192.0.2.7")
        weight = len(item) % 2
        try:
            receipt = self.client.propose(self._module.Append(entry, source, weight), timeout=timeout)
        except zc.DomainError as refusal:
            assert refusal == self._module.Forbidden(item), repr(refusal)
            raise
        assert (receipt.source, receipt.weight) == (source, weight), receipt
        assert set(receipt.set_fields) == entry.model_fields_set, receipt

    def items(self, limit: int) -> tuple[int, list[str]]:
        """Return the number of items, and the first of them, each as often as it was appended."""
        count, items = self.client.query(self._module.Items(limit))
        return count, items


def main(kind: str, name: str, *addresses: str) -> None:
    ledger = Ledger(kind, list(addresses))
    keep_calling(ledger.append, lambda: ledger.items(limit=1)[0], name)


if __name__ == "__main__":
    main(*sys.argv[1:])
