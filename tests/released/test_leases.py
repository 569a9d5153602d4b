"""The commands for leases do what they did when they were recorded, because members replay them.

If one of these tests fails, a change would make users' members differ. Correct the code, and not the data.
"""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from tests.kits.recordings.cases import unpack
from tests.kits.system import free_ports
from zlayer_consensus import blocking
from zlayer_consensus.daemon import replay

from ._leases import APPLICATION, DATA, TYPES, Use, as_json, effect_of

ENTRIES = json.loads((DATA / "entries.json").read_text())
STATE = json.loads((DATA / "node" / "state.json").read_text())


def test_each_entry_has_its_recorded_effect() -> None:
    machine = APPLICATION.make_machine()
    for entry in ENTRIES:
        assert effect_of(machine, entry) == entry["effect"], entry


def test_commands_are_encoded_as_they_were() -> None:
    recorded = [bytes.fromhex(entry["command"]) for entry in ENTRIES if "command" in entry]
    assert [TYPES.encode_request(TYPES.decode_request(each)) for each in recorded] == recorded


@pytest.mark.parametrize("first", [None, 1], ids=["from the snapshot", "from the first entry"])
def test_directory_is_replayed(first: int | None, tmp_path: Path) -> None:
    assert replay(APPLICATION, unpack(DATA / "node", tmp_path), as_json, first=first) == STATE


@pytest.mark.slow
def test_node_starts_on_the_directory_and_its_leases_live(tmp_path: Path) -> None:
    [port] = free_ports(1)
    with blocking.Node(1, {1: f"127.0.0.1:{port}"}, unpack(DATA / "node", tmp_path), APPLICATION) as node:
        assert node.read_state(as_json) == STATE
        for lease in node.read_state(lambda state: list(state.leases)):
            node.propose(Use(lease))
