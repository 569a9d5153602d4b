"""
Nodes that start in a fraction of a second, because they are forked from a process that has imported all modules.

Otherwise each would spend more than a second on imports, which would dominate the tests with real nodes.
"""

from __future__ import annotations

import atexit
import os
import subprocess
import sys
from collections.abc import Callable
from multiprocessing import get_context
from typing import Any, cast

from .local_cluster import LocalCluster, LocalNode

__all__ = ["ForkedCluster", "ForkedNode"]

_CONTEXT = get_context("forkserver")
_CONTEXT.set_forkserver_preload(["tests.kits.real_nodes.preloaded"])


class ForkedCluster(LocalCluster):
    """A :class:`LocalCluster` whose nodes are forked."""

    def _spawn(self, node: LocalNode, arguments: list[str]) -> subprocess.Popen[bytes]:
        return ForkedNode(node.directory, arguments, node.log_path, node.log_path)


class ForkedNode(subprocess.Popen[bytes]):
    """A ``twistd`` process started by the fork server, with the interface of ``subprocess.Popen``.

    :param directory: its working directory.
    :param arguments: the arguments for ``twistd``.
    :param output: the file to which its standard output is appended.
    :param errors: the file to which its standard error is appended.
    :param prepare: a picklable function that is called in the new process before ``twistd`` starts.
    """

    def __init__(
        self, directory: str, arguments: list[str], output: str, errors: str, prepare: Callable[[], None] | None = None
    ) -> None:
        self._process = _CONTEXT.Process(target=_run, args=(directory, arguments, output, errors, prepare), daemon=True)
        self._process.start()
        assert self._process.pid is not None
        self.pid = self._process.pid
        self.returncode: Any = None

    def poll(self) -> int | None:
        """Return the exit code, or None while the process runs."""
        # Read the exit code only once, because the process may exit at any moment.
        self.returncode = self._process.exitcode
        return cast("int | None", self.returncode)

    def wait(self, timeout: float | None = None) -> int:
        """Wait for the process to exit, and return its exit code."""
        self._process.join(timeout)
        code = self.poll()
        if code is None:
            raise subprocess.TimeoutExpired("twistd", timeout or 0.0)
        return code


def _run(directory: str, arguments: list[str], output: str, errors: str, prepare: Callable[[], None] | None) -> None:
    """Run ``twistd`` as a new process would."""
    os.setsid()
    os.chdir(directory)
    for descriptor, path in ((1, output), (2, errors)):
        with open(path, "ab") as file:
            os.dup2(file.fileno(), descriptor)
    if prepare is not None:
        prepare()
    sys.argv = ["twistd", *arguments]
    from twisted.scripts.twistd import run

    try:
        run()
    finally:
        # A forked process skips the exit handlers, but a node reports its exit status in one of them.
        atexit._run_exitfuncs()
