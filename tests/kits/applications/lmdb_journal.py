"""The journal as a user would write it on the manual's ``lmdb_store.py``."""

from __future__ import annotations

from zope.interface import implementer

import zlayer_consensus as zc
from tests.kits.examples import example
from zlayer_consensus.storage import INewCluster, IStateTimers

store = example("lmdb_store")


@implementer(IStateTimers, INewCluster)
class LmdbJournal(store.Store):
    def execute(self, command, context):
        number = self.add(command.key, context)
        if command.key.startswith("refused"):
            raise zc.DomainError("refused", "as asked for")
        if command.alarm_ms and self.next_timer() is None:
            self.put("head", "alarm_at", context.elapsed_ms + command.alarm_ms)
        return number

    def add(self, key, context):
        number = self.get("head", "count", 0) + 1
        self.put("head", "count", number)
        self.put("journal", f"{number:012}", [key, context.index, context.elapsed_ms])
        return number

    def next_timer(self):
        return self.get("head", "alarm_at")

    def on_timer(self, context):
        self.put("head", "alarm_at", None)
        self.add("alarm", context)

    def on_new_cluster(self, context):
        self.add("new cluster", context)

    def rows(self, first=1, limit=5000):
        return [tuple(row) for _, row in self.scan("journal", start=f"{first:012}", limit=limit)]

    def keys(self):
        return [key for key, _, _ in self.rows()]
