"""The store as the simulator runs it."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from random import Random

import pytest
from twisted.trial.unittest import SynchronousTestCase

from tests import ROOT
from tests.contrib.kv.simulation import _coordination
from zlayer_consensus.contrib.kv import Delete, Put, encode
from zlayer_consensus.contrib.kv._simulation import _scenario as store
from zlayer_consensus.storage import ApplyContext
from zlayer_consensus.testing.simulation import Propose
from zlayer_consensus.testing.simulation._plans._plan import Plan
from zlayer_consensus.testing.simulation._run import run_seed


class StoreTests(SynchronousTestCase):
    """Tests for the key-value store that the simulator runs."""

    def test_store_concatenates_appends_and_executes_commands_wrapped_in_a_tag(self) -> None:
        machine = store.AppendingStore()
        commands = [
            store.encode_append(b"k", b"1"),
            store.encode_append(b"k", b"2"),
            store.encode_tagged(b"tag", store.encode_append(b"k", b"3")),
            encode(Put(b"j", b"x")),
            store.encode_tagged(b"tag", encode(Delete(b"j"))),
        ]
        for index, command in enumerate(commands, 1):
            machine.apply(command, ApplyContext(index, 0, 0))
        found = machine.get(b"k")
        assert found is not None
        self.assertEqual((found.value, found.version), (b"123", 3))
        self.assertIsNone(machine.get(b"j"))

    def test_clients_use_every_kind_of_action_and_never_repeat_a_command(self) -> None:
        actions, random = store.key_value_store().actions(Plan.draw(1).evolve(faults=()), lambda: 1), Random(1)
        made = [actions(random, client) for client in (1, 2) for _ in range(400)]
        requests = [action.request for action in made if isinstance(action, Propose)]
        self.assertEqual(len(requests), len(set(requests)))
        names = {"append", "cas", "delete", "get", "get by log", "invalid", "put", "put several", "range"}
        self.assertEqual({action.name for action in made}, names)


@pytest.mark.slow
class SeedTests(SynchronousTestCase):
    def test_sample_seeds_pass_and_cover_the_main_faults(self) -> None:
        """Seven short runs are a quick check of the simulator; ``make simulate`` runs many more."""
        outcomes = [run_seed(seed, _coordination.scenario) for seed in (54, 55, 151, 152, 225, 317, 344)]
        self.assertEqual([str(outcome) for outcome in outcomes if outcome.failed], [])
        self.assertGreaterEqual(sum(outcome.verdict == "passed" for outcome in outcomes), 4)
        counted = {name for outcome in outcomes for name in outcome.counts}
        expected = {"election", "crash", "power loss", "lost write", "torn write", "bit rot while running"}
        expected |= {"snapshot taken", "snapshot received"}
        self.assertEqual(expected - counted, set())

    def test_seed_gives_the_same_run_whatever_the_hashes_of_strings_are(self) -> None:
        command = [sys.executable, "-m", "zlayer_consensus.testing.simulate", "--json", "--seed", "225"]
        command += ["--scenario", f"{_coordination.__name__}:scenario"]
        digests = set()
        for hash_seed in ("1", "77"):
            environment = {**os.environ, "PYTHONHASHSEED": hash_seed, "PYTHONPATH": str(ROOT)}
            done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=300, check=True)
            digests.add(json.loads(done.stdout)["digest"])
        self.assertEqual(len(digests), 1)
