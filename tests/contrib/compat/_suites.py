"""The test suites that etcd's clients ship in their own packages."""

from __future__ import annotations

import os
import re
import subprocess
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from ._environment import PYTHON, Failed, install
from ._etcdctl import store_with_tls

TIMEOUT = 900
"""Seconds for a suite. The longest one takes about 150."""


def _pytest(python: str, arguments: Sequence[str], variables: Mapping[str, str], directory: Path) -> tuple[str, str]:
    """Run pytest; return the counts of its summary, and its output."""
    done = subprocess.run(
        [python, "-m", "pytest", "--quiet", "--tb=short", "--disable-warnings", *arguments],
        # Outside the checkout, and with an empty configuration: the project's own settings must not apply.
        cwd=directory,
        env={**os.environ, "PYTEST_ADDOPTS": f"--config-file={os.devnull} --rootdir=. --color=no", **variables},
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=TIMEOUT,
        check=False,
    )
    summary = "".join(re.findall(r"(?m)^\d+ \w+.* in [\d.]+s.*$", done.stdout)[-1:])
    return ", ".join(re.findall(r"\d+ (?:failed|passed|skipped|errors?)\b", summary)) or "no tests ran", done.stdout


@dataclass(frozen=True)
class Suite:
    """A suite of a client that speaks JSON, and its result with etcd.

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
        variables = {name: value.format(port=port) for name, value in self.variables.items()}
        counts, output = _pytest(PYTHON, ["--pyargs", *self.modules], variables, directory)
        if counts != self.counts:
            raise Failed(f"{counts}; with etcd: {self.counts}\n{output}")
        return counts


@dataclass(frozen=True)
class GrpcSuite:
    """A suite of a client that speaks gRPC. It deletes all keys, so it gets a cluster of its own.

    :param package, version: the source distribution, which alone has the tests.
    :param arguments: for pytest.
    :param variable: the environment variable with the server's URL.
    :param with_etcd, with_ours: pytest's summary with etcd, and with our nodes.
    :param unsupported: the tests that fail with our nodes, because they use calls that are not served.
    """

    package: str
    version: str
    arguments: tuple[str, ...]
    variable: str
    with_etcd: str
    with_ours: str
    unsupported: frozenset[str]

    def install(self) -> tuple[str, Path]:
        """Install the client and its tests, unless they are there; return its Python, and the archive of the tests."""
        python = install(self.package)
        archive = Path(python).parents[1] / f"{self.package}-{self.version}.tar.gz"
        if not archive.exists():
            options = ["--quiet", "--disable-pip-version-check", "--no-deps", f"--no-binary={self.package}"]
            wanted = [f"--dest={archive.parent}", f"{self.package}=={self.version}"]
            subprocess.run([python, "-m", "pip", "download", *options, *wanted], check=True)
        return python, archive

    def run(self, directory: Path, etcd: bool) -> str:
        """Run the suite against a follower, with TLS, and return its counts.

        :raises Failed: if they are not the recorded ones.
        """
        python, archive = self.install()
        tests = f"{self.package}-{self.version}/tests"
        subprocess.run(["tar", "-xzf", archive, "--strip-components=1", tests], cwd=directory, check=True)
        with store_with_tls(directory / "store", etcd) as (store, authority):
            variables = {
                self.variable: "https://{}:{}".format(*store.address((store.leader() + 1) % store.nodes)),
                "TEST_ETCD_VERSION": "v3.4.23",
                "ETCDCTL_CACERT": str(authority),
                "PYTHONPATH": str(Path(__file__).with_name("plugins")),
            }
            counts, output = _pytest(python, ["-p", "grpc_with_tls", *self.arguments], variables, directory)
        failed = set(re.findall(r"(?m)^(?:FAILED|ERROR) \S+::(\w+)", output))
        expected = (self.with_etcd, set()) if etcd else (self.with_ours, self.unsupported)
        if (counts, failed) != expected:
            raise Failed(f"{counts}; expected: {expected[0]}\n{output}")
        return counts if etcd else f"{counts}; with etcd: {self.with_etcd}; not served: {', '.join(sorted(failed))}"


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

_ALARMS = (
    "test_create_alarm_all_members",
    "test_create_alarm_specific_member",
    "test_list_alarms",
    "test_disarm_alarm",
)

GRPC_SUITES = {
    "aetcd": GrpcSuite(
        "aetcd",
        "1.0.0",
        ("--asyncio-mode=auto", "tests/integration", "--ignore=tests/integration/test_auth.py"),
        "TEST_ETCD_HTTP_URL",
        with_etcd="60 passed, 2 skipped",
        with_ours="6 failed, 54 passed, 2 skipped",
        unsupported=frozenset({"test_hash", "test_snapshot", *_ALARMS}),
    ),
    "etcd3": GrpcSuite(
        "etcd3",
        "0.12.0",
        # Do not select more: other tests stop processes that they find by name, or always use the port 2379.
        ("tests", "-m", "not hypothesis", "-k", "TestEtcd3 and not serializable and not member_list"),
        "PYTHON_ETCD_HTTP_URL",
        with_etcd="52 passed",
        with_ours="2 failed, 50 passed",
        unsupported=frozenset({"test_hash", "test_snapshot"}),
    ),
}
