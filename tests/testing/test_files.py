"""State machines with files under the simulator: the key-value store with its values on disk, right and wrong."""

from __future__ import annotations

from typing import Any

import pytest
from twisted.trial.unittest import SynchronousTestCase

from zlayer_consensus.kv.disk._compaction import Compactor
from zlayer_consensus.kv.disk._files import _Open
from zlayer_consensus.kv.disk._log import PinnedFiles, ValueLog
from zlayer_consensus.storage import StateFile
from zlayer_consensus.testing.simulation import run_seed, values_on_disk


@pytest.mark.slow
class SimulatedFilesTests(SynchronousTestCase):
    def count(self, kind: type, name: str, counts: dict[str, int]) -> None:
        method = getattr(kind, name)
        counts[name] = 0

        def counted(*args: Any, **keywords: Any) -> Any:
            counts[name] += 1
            return method(*args, **keywords)

        self.patch(kind, name, counted)

    def test_all_of_it_happens_and_passes(self) -> None:
        counts: dict[str, int] = {}
        for kind, name in (
            (ValueLog, "load"),
            (ValueLog, "take"),
            (PinnedFiles, "sealed"),
            (Compactor, "_move"),
            (ValueLog, "adopt"),
        ):
            self.count(kind, name, counts)
        outcomes = [run_seed(seed, values_on_disk()) for seed in (13, 14, 15, 18)]
        self.assertEqual([str(outcome) for outcome in outcomes if outcome.failed], [])
        self.assertGreater(sum(outcome.verdict == "passed" for outcome in outcomes), 2)
        self.assertGreater(min(counts.values()), 5, counts)

    def test_runs_are_equal(self) -> None:
        """Two runs of a seed are, event by event."""
        self.assertEqual(run_seed(18, values_on_disk()), run_seed(18, values_on_disk()))

    def found(self, place: str = "") -> str:
        """Return the first failure, or the first at a ``place``; each must be of a file of values."""
        for seed in (6, *range(1, 40)):  # 6 is short, and finds both
            outcome = run_seed(seed, values_on_disk())
            if outcome.failed:
                self.assertRegex(str(outcome), r"\.values|/snap/")
                if place in str(outcome):
                    return str(outcome)
        return "nothing"

    def test_files_that_are_not_synced_are_found(self) -> None:
        """J-99, S-15: a manifest that names what a power loss takes."""

        def unsynced(file: Any) -> StateFile:
            file.flush()
            file.file.close()
            return StateFile(file.file.path, file._written, file._sha.digest())

        self.patch(_Open, "seal", unsynced)
        self.assertIn("is damaged", self.found())

    def test_files_that_go_too_early_are_found(self) -> None:
        """The snapshot that is being taken needs them still."""
        self.patch(PinnedFiles, "release", lambda names: None)
        pins = PinnedFiles.__init__

        def unpinned(names: Any, log: Any, files: Any) -> None:
            pins(names, log, files)
            for file in files:
                file.pins -= 1

        self.patch(PinnedFiles, "__init__", unpinned)
        self.assertIn("/state/files/", self.found("/state/files/"))
