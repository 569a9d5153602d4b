"""Data of 0.10.0 that holds what is now refused opens with the state that it had there.

If one of these tests fails, a change would break users' upgrades. Correct the code, and not the data.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from tests.kits.applications import meetings, orders
from tests.kits.recordings.cases import unpack
from tests.kits.system import free_ports
from zlayer_consensus import blocking
from zlayer_consensus.daemon import replay

from ._once_accepted import DATA

WINTER = "2027-03-25T09:00:00+01:00"
SUMMER = "2027-07-25T09:00:00+02:00"
each_case = pytest.mark.parametrize(
    ("name", "application", "read", "expected"),
    [
        ("zones", meetings.MEETINGS, meetings.as_text, [WINTER, SUMMER, SUMMER, WINTER]),
        ("zones", meetings.MIGRATING, meetings.as_text, [WINTER, SUMMER, SUMMER, WINTER]),
        ("rise-in-log", orders.COMPUTING, orders.totals, [0, 4]),
        ("rise-in-snapshot", orders.COMPUTING, orders.totals, [0, 4]),
    ],
    ids=["zones", "zones with previous", "rise in log", "rise in snapshot"],
)


@each_case
def test_data_is_replayed(name: str, application: Any, read: Any, expected: Any, tmp_path: Path) -> None:
    assert read(replay(application, unpack(DATA / name, tmp_path))) == expected


@pytest.mark.slow
@each_case
def test_node_starts_on_the_data(name: str, application: Any, read: Any, expected: Any, tmp_path: Path) -> None:
    directory = unpack(DATA / name, tmp_path)
    [port] = free_ports(1)
    for _ in range(2):  # the second start loads a snapshot of this version
        with blocking.Node(1, {1: f"127.0.0.1:{port}"}, directory, application) as node:
            assert node.read_state(read) == expected
