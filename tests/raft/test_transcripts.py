"""Scenarios of the core, compared with the files in ``transcripts/``, which show every message and effect.

After a deliberate change, ``python -m tests.raft.test_transcripts`` writes the files anew. Read the difference before
you commit it. ``tests/kits/raft/transcripts.py`` describes the format.
"""

from __future__ import annotations

from difflib import unified_diff
from pathlib import Path

from twisted.trial.unittest import SynchronousTestCase

from tests.kits.raft.transcripts import run

TRANSCRIPTS = sorted(Path(__file__).with_name("transcripts").glob("*.txt"))


class TranscriptTests(SynchronousTestCase):
    def test_core_output_matches_the_recorded_transcripts(self) -> None:
        self.assertTrue(TRANSCRIPTS)
        differences: list[str] = []
        for path in TRANSCRIPTS:
            recorded = path.read_text()
            differences += unified_diff(recorded.splitlines(True), run(recorded).splitlines(True), path.name, "now")
        self.assertFalse(bool(differences), "".join(differences))


if __name__ == "__main__":
    for each in TRANSCRIPTS:
        each.write_text(run(each.read_text()))
