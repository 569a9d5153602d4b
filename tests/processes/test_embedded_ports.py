"""A node in a ``.tac`` file whose port is taken fails like any other service. Later failures are logged."""

from __future__ import annotations

import socket
import subprocess
from pathlib import Path

import pytest

from tests.kits.applications.counter import COUNTER, Add
from tests.kits.real_nodes.served_node import served
from tests.kits.system import TWISTD, child_environment, free_ports, wait_for
from zlayer_consensus import blocking
from zlayer_consensus.errors import ExitCode

pytestmark = pytest.mark.slow

TAC = """
from twisted.application.service import Application
from twisted.internet import reactor
import zlayer_consensus as zc
application = Application("shop")
zc.node_service(1, {{1: "127.0.0.1:{}"}}, "data", reactor=reactor, exit_on_failure={}).setServiceParent(application)
"""


@pytest.mark.parametrize(
    ("options", "exit_on_failure", "code"),
    [("-y", False, 1), ("-y", True, 1), ("-ny", False, 1), ("-ny", True, ExitCode.ADDRESS_IN_USE)],
)
def test_twistd_fails_and_names_the_port(tmp_path: Path, options: str, exit_on_failure: bool, code: int) -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
        (tmp_path / "shop.tac").write_text(TAC.format(port, exit_on_failure))
        command = [*TWISTD, options, "shop.tac"]
        ended = subprocess.run(
            command, cwd=tmp_path, env=child_environment(), capture_output=True, text=True, timeout=60, check=False
        )
    assert ended.returncode == code
    assert f"tcp:{port}" in (ended.stdout if options == "-ny" else ended.stderr)  # where twistd logs, or the terminal
    if options == "-y":  # the daemon reports its failure to the parent process first, and then removes the file
        wait_for("twistd to remove its pid file", lambda: not (tmp_path / "twistd.pid").exists())
    assert not (tmp_path / "twistd.pid").exists()
    assert not (tmp_path / "data").exists()


def test_daemon_logs_that_its_data_is_damaged_after_twistd_has_returned(tmp_path: Path) -> None:
    with (
        served(COUNTER, tmp_path / "data") as address,
        blocking.ApplicationClient(COUNTER, [address], timeout=60) as client,
    ):
        client.propose(Add())
    segment = min((tmp_path / "data" / "wal").iterdir())
    segment.write_bytes(b"damaged" * 1000)
    (tmp_path / "shop.tac").write_text(TAC.format(free_ports(1)[0], True))
    subprocess.run([*TWISTD, "-y", "shop.tac"], cwd=tmp_path, env=child_environment(), timeout=60, check=True)
    wait_for("the reason in the log", lambda: segment.name in (tmp_path / "twistd.log").read_text())
