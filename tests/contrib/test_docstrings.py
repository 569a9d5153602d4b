"""The examples in the docstrings of the bundled applications run."""

from pathlib import Path

import pytest

from tests.kits.docstrings import run_example
from zlayer_consensus.contrib import kv, replicated


@pytest.mark.parametrize("value", [replicated.Replicated, kv.KeyValueClient])
def test_example_of_a_main_callable_runs(value: type, monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    run_example(value, monkeypatch, tmp_path)
