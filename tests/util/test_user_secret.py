"""Where the secret of the operating-system user is made and found, and which files are never used."""

from __future__ import annotations

import errno
import os
import pwd
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from unittest.mock import Mock

import pytest
from twisted.logger import Logger, formatEvent

from zlayer_consensus._util import user_secret
from zlayer_consensus._util.user_secret import ListenerSecrets, UserSecrets

SECRET = b"s" * 64
NOBODY = 65534
needs_root = pytest.mark.skipif(os.geteuid() != 0, reason="only root can give a file away")


class Machine:
    """A home and temporary files of its own, and a node's listener."""

    def __init__(self, root: Path) -> None:
        self.home = root / "home"
        self.temporary = root / "tmp"
        self.home.mkdir()
        self.temporary.mkdir()
        self.in_home = self.home / ".local/state/zconsensus/secret"
        self.in_temporary = self.temporary / f"zconsensus-{os.geteuid()}/secret"
        self.lines: list[str] = []
        self.listener = self.new_listener()

    def new_listener(self) -> ListenerSecrets:
        log = Logger(observer=lambda event: self.lines.append(f"{event['log_level'].name} {formatEvent(event)}"))
        return ListenerSecrets("listen.peer", log)


@pytest.fixture
def machine(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Machine:
    machine = Machine(tmp_path)
    monkeypatch.delenv("XDG_STATE_HOME")
    monkeypatch.setenv("HOME", str(machine.home))
    monkeypatch.setenv("TMPDIR", str(machine.temporary))
    monkeypatch.setattr(pwd, "getpwuid", Mock(side_effect=KeyError))
    monkeypatch.setattr(os, "fsync", Mock())
    return machine


def write(path: Path, content: bytes = SECRET) -> None:
    path.parent.mkdir(0o700, parents=True)
    path.touch(0o600)
    path.write_bytes(content)


def test_listener_makes_one_private_file_and_logs_it_once(machine: Machine) -> None:
    [secret] = machine.listener.read()
    assert machine.listener.read() == UserSecrets().read() == [secret]
    assert machine.in_home.read_bytes() == secret + b"\n"
    assert machine.in_home.stat().st_mode & 0o777 == 0o600
    assert (os.listdir(machine.in_home.parent), os.listdir(machine.temporary)) == (["secret"], [])
    assert machine.lines == [f"info listen.peer admits only programs that can read the secret in {machine.in_home}"]


def test_client_makes_no_file_and_says_where_it_has_looked(machine: Machine) -> None:
    client = UserSecrets()
    client.read()
    assert client.describe() == f"has found no secret in {machine.in_home} or {machine.in_temporary}"
    assert os.listdir(machine.home) == os.listdir(machine.temporary) == []


def test_named_state_directory_needs_no_home(machine: Machine, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("HOME")
    monkeypatch.setenv("XDG_STATE_HOME", str(machine.home / "new"))
    assert machine.listener.read() == (machine.home / "new/zconsensus/secret").read_bytes().split()


def test_listeners_that_all_find_no_file_end_with_the_same_secret(
    machine: Machine, monkeypatch: pytest.MonkeyPatch
) -> None:
    all_have_written = threading.Barrier(4, timeout=60)
    monkeypatch.setattr(os, "fsync", lambda _: all_have_written.wait())
    with ThreadPoolExecutor(4) as threads:
        found = list(threads.map(lambda _: machine.new_listener().read(), range(4)))
    assert found == [machine.in_home.read_bytes().split()] * 4
    assert os.listdir(machine.temporary) == []


def test_without_a_home_the_file_is_among_the_temporary_files(machine: Machine) -> None:
    machine.home.rmdir()
    assert machine.listener.read() == machine.in_temporary.read_bytes().split()
    assert not machine.home.exists()


def test_client_with_a_home_also_has_the_secret_of_a_node_without_one(machine: Machine) -> None:
    write(machine.in_home)
    write(machine.in_temporary, b"t" * 64)
    assert UserSecrets().read() == [SECRET, b"t" * 64]


def test_without_a_place_for_a_file_the_process_shares_a_secret_in_memory_and_warns(machine: Machine) -> None:
    (machine.home / ".local").touch()
    machine.temporary.rmdir()
    machine.temporary.touch()
    [secret] = machine.listener.read()
    assert (len(secret), UserSecrets().read()) == (64, [secret])
    [line] = machine.lines
    assert line.startswith("warn listen.peer admits only this process: its secret is in memory")
    assert "belongs to this user, which an emptyDir of Kubernetes does not" in line
    assert "XDG_STATE_HOME" in line


def link_folder(path: Path) -> None:
    path.parent.symlink_to(path.parent.rename(path.parent.with_name("moved")))


@pytest.mark.parametrize(
    ("spoil", "reason"),
    [
        (lambda path: path.chmod(0o640), "is open to others"),
        (lambda path: path.chmod(0o602), "is open to others"),
        (lambda path: path.parent.chmod(0o770), "is in a folder that others may change"),
        (lambda path: path.write_bytes(b""), "is too short"),
        (link_folder, "is not in a folder"),
        pytest.param(lambda path: os.chown(path, NOBODY, -1), "belongs to another user", marks=needs_root),
        pytest.param(lambda path: os.chown(path.parent, NOBODY, -1), "is in a folder of another", marks=needs_root),
    ],
)
def test_unusable_file_is_skipped_with_a_warning_also_if_it_was_in_use(machine: Machine, spoil, reason: str) -> None:
    write(machine.in_home)
    assert machine.listener.read() == [SECRET]
    spoil(machine.in_home)
    assert machine.listener.read() == machine.in_temporary.read_bytes().split() != [SECRET]
    assert machine.lines[1].startswith(f"warn listen.peer skips {machine.in_home}, which {reason}")

    client = UserSecrets()
    assert client.read() == machine.listener.read()
    assert client.describe().startswith(f"uses the secret in {machine.in_temporary}; {machine.in_home} {reason}")


@needs_root
def test_nothing_is_made_in_the_directories_of_the_user_who_ran_sudo(
    machine: Machine, monkeypatch: pytest.MonkeyPatch
) -> None:
    os.chown(machine.home, NOBODY, -1)
    monkeypatch.setenv("XDG_STATE_HOME", str(machine.home / "state"))
    assert machine.listener.read() == machine.in_temporary.read_bytes().split()
    assert os.listdir(machine.home) == []


def test_want_of_descriptors_neither_changes_the_secret_nor_makes_another(
    machine: Machine, monkeypatch: pytest.MonkeyPatch
) -> None:
    known = machine.listener.read()
    later = machine.new_listener()
    with monkeypatch.context() as patch:
        patch.setattr(user_secret, "open", Mock(side_effect=OSError(errno.EMFILE, "Too many")), raising=False)
        assert machine.listener.read() == known
        assert len(machine.lines) == 1
        later.read()
    assert os.listdir(machine.temporary) == []
    assert later.read() == known


def test_secret_stays_if_the_home_cannot_be_looked_up_for_want_of_descriptors(
    machine: Machine, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A service of systemd may have no ``HOME``, and ``getpwuid`` reports each failure as an unknown user."""
    monkeypatch.delenv("HOME")
    with monkeypatch.context() as patch:
        patch.setattr(pwd, "getpwuid", lambda _: Mock(pw_dir=str(machine.home)))
        known = machine.listener.read()
    assert machine.listener.read() == known == machine.in_home.read_bytes().split()
    assert os.listdir(machine.temporary) == []


def test_deleted_file_is_replaced_by_a_new_secret(machine: Machine) -> None:
    former = machine.listener.read()
    machine.in_home.unlink()
    assert machine.listener.read() == machine.in_home.read_bytes().split() != former
