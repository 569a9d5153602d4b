"""Tests for the benchmark of reads."""

import pytest

from ._reads import measure_reads


@pytest.mark.slow
def test_embedded_nodes_take_the_place_of_followers_and_read(tmp_path):
    rows = measure_reads(str(tmp_path), accounts=10, rounds=1, seconds=0.01)

    ways = {row["way"] for row in rows if row["read"] == "one account"}

    assert ways >= {"read_state() in Twisted", "read_state() of a blocking.Node"}
