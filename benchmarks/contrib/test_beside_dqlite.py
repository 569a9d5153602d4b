"""Tests for the benchmark beside dqlite. They do not need dqlite."""

import platform

import pytest

from zlayer_consensus.testing import Cluster

from . import _dqlite
from ._beside_dqlite import CASES, measure_beside_dqlite
from ._ledger import Ledger
from ._ledger_load import Work


@pytest.mark.slow
def test_totals_are_those_of_the_acknowledged_calls_and_a_further_row_is_noticed():
    with Cluster(Ledger) as cluster:
        work = Work(
            write=lambda method, *arguments: cluster.node().propose(getattr(Ledger, method)(*arguments)),
            read=lambda method, *arguments: cluster.node().query(getattr(Ledger, method)(*arguments)),
        )
        for case in CASES:
            cluster.wait(getattr(work, case.method)())
        cluster.wait(work.verify())

        cluster.propose(Ledger.insert(1, "not counted"))
        with pytest.raises(RuntimeError, match=r"the totals are \[2, 2, "):
            cluster.wait(work.verify())


def test_machine_that_cannot_get_dqlite_is_told_why_and_measures_nothing(tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(_dqlite, "_SERVER", tmp_path / "server")
    monkeypatch.setattr(_dqlite, "_python_for_client", lambda: "python3.13")
    monkeypatch.setattr(platform, "freedesktop_os_release", lambda: {"ID": "fedora", "PRETTY_NAME": "Fedora Linux"})

    rows = list(measure_beside_dqlite(str(tmp_path), rounds=1, seconds=0))

    assert rows == []
    assert "mirror of Debian, but this is Fedora Linux" in capsys.readouterr().err
