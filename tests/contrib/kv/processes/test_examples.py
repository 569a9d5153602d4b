"""An example for the store, as real processes. The leader is killed under load."""

from __future__ import annotations

import subprocess
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.contrib.kits.real_nodes.deployment import ContribDeployment
from tests.kits.real_nodes.deployment import TIMEOUT, Deployment

pytestmark = pytest.mark.slow


@pytest.fixture
def deployment(tmp_path: Path) -> Iterator[Deployment]:
    with ExitStack() as cleanup:
        yield ContribDeployment(tmp_path, cleanup)


def test_invoice_scripts_issue_unique_numbers_despite_leader_failure(deployment: Deployment) -> None:
    deployment.nodes = [deployment.run("node.py", n, "kv") for n in (1, 2, 3)]
    scripts = [deployment.run("invoices.py", stdout=subprocess.PIPE) for _ in range(2)]
    deployment.wait_until_ready()

    def invoice(thread: int) -> int:
        script = scripts[thread]
        assert script.stdin is not None and script.stdout is not None
        print("anna", file=script.stdin, flush=True)
        return int(script.stdout.readline().removesuffix(" anna\n"))

    numbers = deployment.kill_leader_under_load(invoice, len(scripts))
    assert sorted(numbers) == list(range(1, len(numbers) + 1))
    for script in scripts:
        assert (script.communicate(timeout=TIMEOUT)[0], script.returncode) == ("", 0)
