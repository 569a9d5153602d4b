"""Tests of the replicated database. Run them with ``pytest``."""

import tempfile
import unittest

from lmdb_accounts import Accounts, Balance, Book, application

from zlayer_consensus.testing import Cluster, StateMachineContract


class TestAccounts(StateMachineContract, unittest.TestCase):
    def make_machine(self):
        machine = Accounts()
        machine.open(self.enterContext(tempfile.TemporaryDirectory()))
        self.addCleanup(machine.close)
        return machine

    def commands(self):
        return [Book("anna", 50), Book("bert", 20), Book("anna", -80), Book("anna", -10), Book("carl", 1)]


def test_a_command_takes_effect_once_through_a_crash():
    with Cluster(application, 1) as cluster:
        cluster.propose(Book("anna", 50))
        cluster.advance(2)  # the node takes a checkpoint
        cluster.propose(Book("anna", 5))
        cluster.crash(1)
        cluster.restart(1)
        assert cluster.query(Balance("anna")) == 55
