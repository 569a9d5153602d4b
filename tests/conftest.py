"""Settings for pytest. Trial, which runs most of the same tests, does not read them."""

from __future__ import annotations

import contextlib
import gc
import os
import tempfile
from collections.abc import Generator, Iterator

import pytest

__all__: list[str] = []

_OLD_OBJECT: list[None] = []


@pytest.fixture(autouse=True, scope="module")
def _freeze_older_objects() -> None:
    """
    Make the garbage collector skip objects left by earlier modules, because a full collection would take seconds.

    Doing this once after test collection is not enough, because each simulation unfreezes everything. It has
    collected its own garbage then, so only young objects are examined.
    """
    is_unfrozen = any(each is _OLD_OBJECT for each in gc.get_objects())  # counting the frozen ones takes longer
    gc.collect(1 if is_unfrozen else 2)
    gc.freeze()


@pytest.fixture(autouse=True, scope="module")
def _work_in_temporary_directory() -> Iterator[None]:
    """Keep the files of ``mktemp``, which are relative to the working directory, out of the checkout, as trial does."""
    with tempfile.TemporaryDirectory(prefix="zconsensus-tests-", ignore_cleanup_errors=True) as directory:
        os.chmod(directory, 0o755)  # some tests run programs as another user
        with contextlib.chdir(directory):
            yield


@pytest.hookimpl(wrapper=True, optionalhook=True)
def pytest_xdist_auto_num_workers() -> Generator[None, int, int]:
    """Use one process more than there are cores, because some tests wait for processes, disks and clocks."""
    return (yield) + 1
