"""A pytest fixture that runs an application in the simulator, which is imported only when a test uses the fixture."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

import pytest

if TYPE_CHECKING:
    from .simulation._report import Report

__all__ = ["consensus_simulation"]


@pytest.fixture
def consensus_simulation(tmp_path: Path) -> Callable[..., Report]:
    """Return ``simulate``, set to save the plan of a failure in the test's temporary directory.

    Call it as ``consensus_simulation(application, commands=...)``.
    """
    from .simulation import simulate

    return partial(simulate, save_plan=tmp_path / "plan.json")
