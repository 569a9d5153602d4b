"""The product and the Makefile work without Linux features that macOS lacks. These tests do not need macOS."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
from twisted.trial.unittest import SynchronousTestCase

from tests import ROOT
from tests.kits.applications import keys
from tests.kits.real_nodes.local_cluster import LocalCluster
from tests.kits.real_nodes.processes import WAIT_TIMEOUT, ProcessesTestCase
from zlayer_consensus.client import ApplicationClient

WITHOUT_LINUX = {**os.environ, "PYTHONPATH": os.pathsep.join([str(ROOT / "tests/kits/without_linux"), str(ROOT)])}


def client_of_keys(reactor: Any, addresses: list[str], **options: Any) -> ApplicationClient:
    return ApplicationClient(reactor, keys.KEYS, addresses, **options)


class WithoutLinuxFeaturesTests(ProcessesTestCase):
    application = keys.NAME
    cluster_type = LocalCluster  # a forked node would have imported its modules before anything is hidden

    def python(self, *arguments: str, directory: str | None = None) -> subprocess.CompletedProcess[str]:
        command = [sys.executable, *arguments]
        return subprocess.run(
            command, cwd=directory, env=WITHOUT_LINUX, capture_output=True, text=True, timeout=WAIT_TIMEOUT, check=False
        )

    def test_simulated_non_linux_environment_lacks_linux_only_features(self) -> None:
        for program in ("import os; os.fdatasync", "import select; select.epoll", "open('/proc/self/stat')"):
            self.assertRegex(self.python("-c", program).stderr, "AttributeError|FileNotFoundError")

    @pytest.mark.slow
    async def test_node_serves_clients_and_restarts_without_linux_only_features(self) -> None:
        """The ``backup`` and ``doctor`` commands and the blocking client also run without these features."""
        cluster = self.new_cluster(environment=WITHOUT_LINUX)
        cluster.start(1)
        await cluster.wait_ready(timeout=WAIT_TIMEOUT)
        node = cluster.nodes[1]
        await cluster.connect(client_of_keys).propose(keys.Put(b"key", b"value"))
        for command, printed in ((["backup", "saved"], "saved"), (["doctor"], "")):
            done = self.python(
                "-m", "zlayer_consensus.cli", *command, "--config", "node.toml", directory=node.directory
            )
            # The doctor warns of a cluster with one member, with exit code 1.
            self.assertIn(done.returncode, (0, 1), done.stdout + done.stderr)
            self.assertNotIn("Traceback", done.stderr)
            self.assertIn(printed, done.stdout)

        program = (
            "from tests.kits.applications import keys\n"
            "from zlayer_consensus import blocking\n"
            f"client = blocking.ApplicationClient(keys.KEYS, [{node.client_address!r}])\n"
            "print(client.query(keys.Get(b'key')))\n"
        )
        self.assertIn("value=b'value'", self.python("-c", program).stdout)

        cluster.kill(1)
        cluster.restart(1)
        await cluster.wait_ready(timeout=WAIT_TIMEOUT)
        found = await cluster.connect(client_of_keys).query(keys.Get(b"key"))
        self.assertEqual(found and found.value, b"value")
        self.assertNotIn("Traceback", Path(node.log_path).read_text(encoding="utf-8"))


class MakefileTests(SynchronousTestCase):
    def make(self, *targets: str) -> list[str]:
        """Make one target after the other, with only a few POSIX tools on PATH, and stubs for Python and its tools.

        :return: the packages of each installation.
        """
        directory = Path(self.mktemp()).resolve()
        tools, environment = directory / "tools", directory / "venv"
        tools.mkdir(parents=True)
        (environment / "bin").mkdir(parents=True)
        for name in ("make", "sed", "expand", "touch", "echo"):
            (tools / name).symlink_to(shutil.which(name) or self.skipTest(f"needs {name}"))
        for name in ("python", "ruff", "mypy", "lint-imports", "sphinx-build"):
            (environment / "bin" / name).write_text('#!/bin/sh\necho "$@"\n', encoding="ascii")
            (environment / "bin" / name).chmod(0o700)
        command = ["make", f"VENV={environment}", f"PYTHON={environment}/bin/python"]
        installed: list[str] = []
        for target in targets:
            done = subprocess.run(
                [*command, target], cwd=ROOT, env={"PATH": str(tools)}, capture_output=True, text=True, check=False
            )
            self.assertEqual((done.returncode, done.stderr), (0, ""))
            installed += re.findall(r"pip install .* --editable (.*)", done.stdout)
        return installed

    def test_makefile_needs_only_posix_tools(self) -> None:
        self.make("help", "demo", "test", "check")

    def test_demo_installs_few_packages_and_the_tests_add_their_tools(self) -> None:
        self.assertEqual(self.make("demo", "install", "test"), [". pytest", ".[dev]"])

    def test_demo_installs_nothing_after_the_checks(self) -> None:
        self.assertEqual(self.make("test", "demo", "install"), [".[dev]"])

    def test_manual_installs_only_its_own_tools_and_only_once(self) -> None:
        self.assertEqual(self.make("docs", "docs"), [".[quic,sqlite] furo sphinx"])

    def test_checks_build_the_manual_without_a_second_installation(self) -> None:
        self.assertEqual(self.make("check", "docs"), [".[dev]"])

    def test_makefile_uses_no_features_newer_than_gnu_make_3_81(self) -> None:
        """macOS ships GNU Make 3.81."""
        newer = r"(?m)--output-sync|--trace|\.ONESHELL|\.SHELLFLAGS|\$\((file|let|intcmp) |^\w+ *(!|::)=|&:"
        self.assertNotRegex((ROOT / "Makefile").read_text(encoding="utf-8"), newer)
