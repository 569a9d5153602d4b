"""Settings for pytest. Trial, which runs the same tests, does not read them."""

from __future__ import annotations

import gc
from collections.abc import Generator

import pytest

__all__: list[str] = []


def pytest_collection_finish() -> None:
    """Let the collector skip the modules of all tests: each full collection would visit their million objects."""
    gc.collect()
    gc.freeze()


@pytest.hookimpl(wrapper=True, optionalhook=True)
def pytest_xdist_auto_num_workers() -> Generator[None, int, int]:
    """Use one process more than there are cores, because some tests wait for processes, disks and clocks."""
    return (yield) + 1
