"""The demo notices wrong counts, and leaves no process behind. Continuous integration runs all of it: ``make demo``."""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import sys
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

from tests.kits.examples import EXAMPLES, example
from zlayer_consensus.testing import Cluster

TEXTS = ["To be,", "or not", "to be"]


def check_after(texts: list[str]) -> None:
    """Sends some texts to a cluster, and lets the demo compare its state with the words of ``TEXTS``."""
    words = example("words")
    with Cluster(words.application) as cluster:
        for text in texts:
            cluster.propose(words.Count(text))
        counts = cluster.query(words.MostFrequent())
    example("demo").check_counts("node-1", counts, Counter({"to": 2, "be": 2, "or": 1, "not": 1}))


def test_check_passes_only_if_each_command_was_applied_once() -> None:
    check_after(TEXTS)
    failed = example("demo").DemoFailed
    with pytest.raises(failed, match="node-1 has counted 'not' 0 times instead of 1"):
        check_after([TEXTS[0], TEXTS[2]])
    with pytest.raises(failed, match="node-1 has counted 'be' 3 times instead of 2"):
        check_after([*TEXTS, TEXTS[0]])


@contextmanager
def running_demo(folder: Path, temporary: Path) -> Iterator[subprocess.Popen[str]]:
    """Starts the demo in a process group of its own, and checks that this is empty after the block."""
    command, environment = [sys.executable, str(folder / "demo.py")], {**os.environ, "TMPDIR": str(temporary)}
    with subprocess.Popen(
        command, env=environment, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True, start_new_session=True
    ) as demo:
        try:
            yield demo
            with pytest.raises(ProcessLookupError):
                os.killpg(demo.pid, 0)
        finally:
            with suppress(ProcessLookupError):
                os.killpg(demo.pid, signal.SIGKILL)


@pytest.mark.slow
def test_terminated_demo_ends_its_nodes_and_removes_their_files(tmp_path: Path) -> None:
    with running_demo(EXAMPLES / "demo", tmp_path) as demo:
        assert demo.stdout is not None
        assert any("is the leader" in line for line in demo.stdout)
        demo.terminate()
        assert "Interrupted" in demo.communicate()[1]
    assert (demo.returncode, list(tmp_path.iterdir())) == (1, [])


@pytest.mark.slow
def test_demo_names_a_node_that_cannot_start_and_ends_the_others(tmp_path: Path) -> None:
    folder = shutil.copytree(EXAMPLES / "demo", tmp_path / "demo")
    with open(folder / "words.py", "a", encoding="utf-8") as file:
        file.write("import sys\nassert 'node-2' not in sys.argv[-1], 'only this node fails'\n")
    with running_demo(folder, tmp_path) as demo:
        assert "FAILED: node-2 has ended with exit code" in demo.communicate()[1]
    [log] = tmp_path.glob("zconsensus-demo-*/node-2.log")
    assert (demo.returncode, "only this node fails" in log.read_text(encoding="utf-8")) == (1, True)
