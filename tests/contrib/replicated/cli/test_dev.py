"""``zconsensus dev`` reloads a class, on real processes."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from tests.kits.real_nodes.dev import READY, WAITING, running

pytestmark = pytest.mark.slow

_APPLICATION = """\
from dataclasses import dataclass

from zlayer_consensus.contrib import replicated
from steps import STEP

@dataclass
class Counter(replicated.Replicated):
    count: int = 0

    @replicated.command
    def add(self) -> int:
        self.count += STEP
        return self.count
"""


@pytest.fixture
def project(tmp_path: Path) -> Path:
    (tmp_path / "counter.py").write_text(_APPLICATION)
    (tmp_path / "steps.py").write_text("STEP = 1")
    return tmp_path


def test_saved_files_take_effect_with_the_same_data_also_after_mistakes(project: Path) -> None:
    (project / "steps.py").unlink(missing_ok=True)
    with running(project) as dev:
        assert "No module named 'steps'" in dev.until(WAITING)
        (project / "steps.py").write_text("STEP = (")
        assert dev.until(WAITING).count("SyntaxError") == 1
        (project / "steps.py").write_text("STEP = 1")
        dev.until(READY)
        assert dev.add() == 1

        (project / "steps.py").write_text("STEP = 5")
        dev.until(READY)
        assert dev.add() == 6

        (project / "counter.py").write_text(_APPLICATION.replace("count: int = 0", "count: str = ''"))
        assert re.search("(?s)need a migration.*To start with an empty cluster.*remove kept", dev.until(WAITING))
        assert not dev.has_nodes()
        (project / "counter.py").write_text(_APPLICATION)
        dev.until(READY)
        assert dev.add() == 11
