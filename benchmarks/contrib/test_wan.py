"""Tests for the benchmark across regions."""

from contextlib import closing

import pytest

from ._wan import measure_wan, missing_wan


@pytest.mark.slow
@pytest.mark.skipif(bool(missing_wan()), reason=missing_wan())
def test_a_put_waits_for_a_round_trip_to_another_region(tmp_path):
    with closing(measure_wan(str(tmp_path), scale=0.01)) as rows:
        first = next(rows)

    assert first["p50_ms"] >= 80
