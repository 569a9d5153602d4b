"""The survey runs, and puts the worst ratio first. Its figures are not checked."""

import subprocess
import sys
from contextlib import redirect_stdout
from io import StringIO

import pytest

from tests import ROOT

from .survey._inputs import SHAPES, value_of
from .survey._run import survey


def test_survey_prints_the_wanted_rows_with_the_worst_ratio_first() -> None:
    with redirect_stdout(StringIO()) as output:
        assert survey(["states"], seed=1, is_quick=True, match="floats|attrs") == 0
    _, *lines = output.getvalue().splitlines()
    ratios = [float(line.split()[0]) for line in lines]
    assert len(ratios) == 8
    assert ratios == sorted(ratios, reverse=True)


def test_seed_decides_the_inputs() -> None:
    for shape in SHAPES:
        first = value_of(shape, 3, 1)
        value_of.cache_clear()
        assert value_of(shape, 3, 1) == first
        assert value_of(shape, 3, 2) != first


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="it reads the processor time of other processes")
def test_every_interface_can_be_called_at_real_nodes() -> None:
    command = [sys.executable, "-m", "benchmarks.survey", "calls", "--quick", "--match", "UUID"]
    found = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert found.returncode == 0, found.stderr
    for interface in ("node, follower", "Twisted client", "JSON", "aio.Node", "blocking.Node", "Cluster"):
        assert found.stdout.count(interface) == 2
