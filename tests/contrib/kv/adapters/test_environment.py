"""The store's name in the settings of a node whose program passes an application itself."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

import zlayer_consensus as zc
from tests.kits.applications.counter import COUNTER
from zlayer_consensus import blocking


def test_store_as_a_setting_that_would_have_no_effect_is_refused(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    for name, value in {
        "NODE__ID": "1",
        "NODE__DATA_DIR": "data",
        "NODE__APPLICATION": "kv",
        "LISTEN__PEER": "tcp:7001:interface=127.0.0.1",
        "LISTEN__CLIENT": "tcp:8001:interface=127.0.0.1",
        "CLUSTER__MEMBERS": '[{id = 1, peer = "127.0.0.1:7001", client = "127.0.0.1:8001"}]',
    }.items():
        monkeypatch.setenv(f"ZCONSENSUS_{name}", value)
    with pytest.raises(zc.ConfigError, match=r"^ZCONSENSUS_NODE__APPLICATION:") as raised:
        blocking.Node.from_environment(COUNTER).start()
    assert raised.value.field == "node.application"
    assert os.listdir() == []
