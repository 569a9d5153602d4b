"""The contract of a log store, for sqlite_log.py. Run it with trial or with pytest."""

import os
import tempfile

from sqlite_log import SqliteLogStore
from twisted.internet import reactor
from twisted.trial.unittest import TestCase

from zlayer_consensus.testing import LogStoreContract


class SqliteLogStoreTests(LogStoreContract, TestCase):
    def make_store(self):
        directory = tempfile.TemporaryDirectory()
        self.addCleanup(directory.cleanup)
        return SqliteLogStore(directory.name, self.node_id, reactor=reactor)

    def reopen(self, store):
        return SqliteLogStore(os.path.dirname(store.location), self.node_id, reactor=reactor)
