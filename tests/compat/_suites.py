"""The test suites that etcd's clients ship in their own packages."""

from __future__ import annotations

import os
import re
import subprocess
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

from ._environment import PYTHON, Failed

TIMEOUT = 900
"""Seconds for a suite. The longest one takes about 150."""


@dataclass(frozen=True)
class Suite:
    """A suite and its result with etcd.

    :param modules: the modules that contain the tests.
    :param variables: the environment variables that name the server; ``{port}`` stands for its port.
    :param counts: pytest's summary with etcd. Its exit status is not enough, because most of these suites skip every
        test if they cannot reach the server.
    """

    modules: tuple[str, ...]
    variables: Mapping[str, str]
    counts: str

    def run(self, port: int, directory: Path) -> str:
        """Run the suite against the node at a local port, and return its counts.

        :raises Failed: if they differ from etcd's.
        """
        directory.mkdir(exist_ok=True)
        done = subprocess.run(
            [PYTHON, "-m", "pytest", "--quiet", "--tb=short", "--disable-warnings", "--pyargs", *self.modules],
            # Outside the checkout, and with an empty configuration: the project's own settings must not apply.
            cwd=directory,
            env={
                **os.environ,
                "PYTEST_ADDOPTS": f"--config-file={os.devnull} --rootdir=. --color=no",
                **{name: value.format(port=port) for name, value in self.variables.items()},
            },
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=TIMEOUT,
            check=False,
        )
        summary = "".join(re.findall(r"(?m)^\d+ \w+.* in [\d.]+s.*$", done.stdout)[-1:])
        counts = ", ".join(re.findall(r"\d+ (?:failed|passed|skipped|errors?)\b", summary))
        if done.returncode or counts != self.counts:
            raise Failed(f"{counts or 'no tests ran'}; with etcd: {self.counts}\n{done.stdout}")
        return counts


SUITES = {
    "etcd3gw": Suite(
        ("etcd3gw.tests",),
        {"TOOZ_TEST_HTTP_URL": "http://127.0.0.1:{port}", "TOOZ_TEST_ETCD_PORT": "{port}"},
        "39 passed",
    ),
    "tooz": Suite(
        ("tooz.tests.test_coordination", "tooz.tests.test_partitioner"),
        {"TOOZ_TEST_URL": "etcd3+http://127.0.0.1:{port}?api_version=v3"},
        "80 passed, 18 skipped",
    ),
    "taskflow": Suite(
        ("taskflow.tests.unit.jobs.test_etcd_job",),
        {"TASKFLOW_TEST_ETCD_PORT": "{port}"},
        "27 passed",
    ),
    "oslo.cache": Suite(
        ("oslo_cache.tests.functional.etcd3gw.test_cache_backend",),
        {"OSLO_CACHE_TEST_ETCD_PORT": "{port}"},
        "11 passed",
    ),
}
