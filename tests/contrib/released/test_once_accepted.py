"""A class of 0.10.0 whose items, keys and timers have times that are now refused opens, and goes on.

If this test fails, a change would break users' upgrades. Correct the code, and not the data.
"""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.kits.recordings.cases import TIMEOUT, unpack
from tests.kits.system import free_ports
from zlayer_consensus import blocking

from ._once_accepted import DATA, Diary

WINTER = "2027-03-25T09:00:00+01:00"
SUMMER = "2027-07-25T09:00:00+02:00"


@pytest.mark.slow
def test_node_starts_on_the_data_and_runs_its_timer(tmp_path: Path) -> None:
    [port] = free_ports(1)
    with blocking.Node(1, {1: f"127.0.0.1:{port}"}, unpack(DATA / "zones", tmp_path), Diary) as node:
        found = node.wait_until(Diary.after_reminder(), timeout=TIMEOUT)
    assert found == [[WINTER, SUMMER], [WINTER, SUMMER], [f"{WINTER} 1", f"{SUMMER} 2"]]
