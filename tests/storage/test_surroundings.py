"""File systems as they are: with names of their own, without a size, and with parents that cannot be read."""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path
from tempfile import TemporaryDirectory
from types import SimpleNamespace

import pytest

from tests.kits.cli import NOBODY
from zlayer_consensus.errors import StorageCorrupt, StorageFailed
from zlayer_consensus.storage import FileLogStore, InlineExecutor, RealFileSystem
from zlayer_consensus.storage._offline.inspect_snapshots import list_snapshots
from zlayer_consensus.storage._snapshots.files import SnapshotDirectory
from zlayer_consensus.testing.crashes._logs import outcome


def open_snapshots(path: Path) -> None:
    directory = SnapshotDirectory(RealFileSystem(), str(path))
    directory.open(keep=2)
    directory.release()


@pytest.mark.parametrize("name", ["lost+found", ".DS_Store", ".nfs0000000001", ".copy.tmp"])
def test_name_of_the_system_among_the_snapshots_is_left_alone(tmp_path: Path, name: str) -> None:
    open_snapshots(tmp_path)
    (tmp_path / "snap" / name).mkdir()
    open_snapshots(tmp_path)
    assert (tmp_path / "snap" / name).exists()
    assert list_snapshots(RealFileSystem(), str(tmp_path)) == ([], [])


@pytest.mark.parametrize("name", ["lost", "12-3x", "Thumbs.db"])
def test_any_other_name_may_be_a_damaged_snapshot(tmp_path: Path, name: str) -> None:
    open_snapshots(tmp_path)
    (tmp_path / "snap" / name).mkdir()
    with pytest.raises(StorageCorrupt):
        open_snapshots(tmp_path)


@pytest.mark.parametrize(("blocks", "is_full"), [(0, False), (1000, True)])
def test_file_system_without_free_blocks_is_full_only_if_it_has_a_size(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, blocks: int, is_full: bool
) -> None:
    monkeypatch.setattr(os, "statvfs", lambda _: SimpleNamespace(f_blocks=blocks, f_bavail=0, f_bfree=0, f_frsize=4096))
    log = FileLogStore(tmp_path, 1, executor=InlineExecutor(), segment_bytes=16 << 10)
    outcome(log.open())
    outcome(log.space(1 << 30))
    assert log.full == is_full
    outcome(log.close())


@pytest.fixture
def parent() -> Iterator[Path]:
    """A directory of a user to whom permissions apply. The test runs as that user."""
    user = os.geteuid()
    with TemporaryDirectory() as name:
        os.chown(name, user or NOBODY, -1)
        os.seteuid(user or NOBODY)
        try:
            yield Path(name)
        finally:
            os.seteuid(user)
            os.chmod(name, 0o700)


def test_data_directory_opens_below_a_parent_that_can_only_be_passed(parent: Path) -> None:
    data = parent / "data"
    data.mkdir(0o700)
    parent.chmod(0o111)
    log = FileLogStore(data, 1, executor=InlineExecutor(), segment_bytes=16 << 10)
    outcome(log.open())
    outcome(log.close())
    open_snapshots(data)
    assert {"identity", "snap"} <= set(os.listdir(data))


def test_new_data_directory_is_refused_if_its_name_cannot_be_made_durable(parent: Path) -> None:
    parent.chmod(0o311)
    with pytest.raises(StorageFailed, match="Permission denied"):
        open_snapshots(parent / "data")
