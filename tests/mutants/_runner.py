"""
Runs the simulator on a mutated copy of the package, and evaluates the result.

A mutant counts as caught only if the same seed passes without the bug.
"""

from __future__ import annotations

import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from dataclasses import dataclass
from functools import cache
from pathlib import Path

from tests import ROOT

from ._patch import Mutant

__all__ = ["Result", "RunFailed", "kill_all", "run"]

PACKAGE = "zlayer_consensus"
SIMULATE = f"{PACKAGE}.testing.simulate"
CAUGHT = {10: "safety", 11: "liveness", 12: "crash"}
"""The simulator's exit codes that mean that a seed failed."""
_PASSED, _VACUOUS = 0, 13
_FAILED_SEED = re.compile(r"^seed (\d+): (safety|liveness|crash): (.+?)(?:: (.*))?$", re.MULTILINE)
_TAIL = 2000
_processes: set[subprocess.Popen[str]] = set()
"""The running simulators. Each has its own process group, so an interrupt does not reach them."""


class RunFailed(Exception):
    """The simulator could not be run, or its output could not be parsed. There is no verdict on the mutant."""


@dataclass(frozen=True)
class Result:
    """
    The result for one mutant.

    ``verdict`` is ``safety``, ``liveness``, ``crash`` or ``test`` if it was caught. Otherwise it is ``survived``,
    ``vacuous``, ``hung``, or ``unrelated`` if the failing seed also fails without the bug.
    """

    mutant: Mutant
    verdict: str
    seconds: float
    seeds: int
    """How many seeds the simulator was given."""
    seed: int = 0
    """The seed that failed."""
    invariant: str = ""

    @property
    def caught(self) -> bool:
        """Whether the simulator, or the mutant's test, has found the bug."""
        return self.verdict in (*CAUGHT.values(), "test")


def run(mutant: Mutant, *, known: int, last: int, jobs: int, timeout: float) -> Result:
    """Simulate a mutant until a seed fails or all seeds have run.

    :param known: a seed to try before the others, because it has found the bug before; 0 if there is none.
    :param last: the last seed; the first is 1.
    :param jobs: processes of the simulator.
    :param timeout: seconds after which a run counts as hung.
    :raises BadPatch: if the patch does not fit the code.
    :raises RunFailed: if there is no verdict.
    """
    started = time.monotonic()
    with tempfile.TemporaryDirectory(prefix="mutant-") as directory:
        copy = _mutated(mutant, Path(directory))
        _check_imported(copy, mutant)
        if mutant.test:
            verdict = "survived" if _test_passes(copy, mutant.test, timeout) else "test"
            verdict = verdict if _test_passes(ROOT, mutant.test, timeout) else "unrelated"
            return Result(mutant, verdict, time.monotonic() - started, 0)
        scenario = ("--scenario", mutant.scenario) if mutant.scenario else ()
        options = ["--first", "--no-shrink", *scenario, "--seeds"]
        code, output = _simulate(copy, [*options, str(known), "--jobs", "1"], timeout) if known else (_PASSED, "")
        if code not in CAUGHT:
            code, output = _simulate(copy, [*options, f"1..{last}", "--jobs", str(jobs)], timeout)
        seconds = time.monotonic() - started
        if code is None:
            return Result(mutant, "hung", seconds, last)
        if code in (_PASSED, _VACUOUS):
            return Result(mutant, "survived" if code == _PASSED else "vacuous", seconds, last)
        # With several processes more than one seed may have failed; the exit code is that of the worst.
        found = next((each for each in _FAILED_SEED.finditer(output) if each[2] == CAUGHT.get(code)), None)
        if found is None:
            raise RunFailed(f"{mutant.name}: the simulator ended with {code}:\n{output[-_TAIL:]}")
        seed, verdict = int(found[1]), found[2]
        if not _passes(ROOT, seed, scenario, timeout):
            verdict = "unrelated"
        return Result(mutant, verdict, seconds, last, seed, found[3])


def _mutated(mutant: Mutant, target: Path) -> Path:
    """Copy what a run needs, and apply a mutant to it.

    The compiled files of the modules that it changes are not copied, because Python could mistake them for up to date.
    """
    ignore = shutil.ignore_patterns("dropin.cache", *{f"{Path(path).stem}.*.pyc" for path in mutant.paths})
    shutil.copytree(ROOT / PACKAGE, target / PACKAGE, ignore=ignore)
    shutil.copytree(ROOT / "twisted" / "plugins", target / "twisted" / "plugins", ignore=ignore)
    mutant.apply(target)
    return target


def _environment(copy: Path) -> dict[str, str]:
    environment = {name: value for name, value in os.environ.items() if not name.startswith("PYTHON")}
    # The project comes second, for scenarios that are defined in its tests.
    return environment | {"PYTHONPATH": f"{copy}{os.pathsep}{ROOT}", "PYTHONHASHSEED": "0"}


def _check_imported(copy: Path, mutant: Mutant) -> None:
    """Check that a run imports the copy, and not the installed package.

    :raises RunFailed: if it is not.
    """
    names = [path.removesuffix(".py").removesuffix("/__init__").replace("/", ".") for path in mutant.paths]
    program = "import importlib, sys\nfor name in sys.argv[1:]: print(importlib.import_module(name).__file__)"
    done = subprocess.run(
        [sys.executable, "-c", program, PACKAGE, *names],
        cwd=copy,
        env=_environment(copy),
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    if done.returncode:
        raise RunFailed(f"{mutant.name}: the mutated package cannot be imported:\n{done.stderr[-_TAIL:]}")
    for line in done.stdout.splitlines():
        if not Path(line).resolve().is_relative_to(copy.resolve()):
            raise RunFailed(f"{mutant.name}: {line} was imported instead of the copy")


def _test_passes(copy: Path, test: str, timeout: float) -> bool:
    with tempfile.TemporaryDirectory(prefix="mutant-") as directory:
        command = [sys.executable, "-m", "twisted.trial", f"--temp-directory={directory}/trial", test]
        done = subprocess.run(
            command, cwd=copy, env=_environment(copy), capture_output=True, timeout=timeout, check=False
        )
    return done.returncode == 0


def _simulate(copy: Path, options: list[str], timeout: float) -> tuple[int | None, str]:
    """Run the simulator; return its exit code, None if it hung, and what it printed."""
    process = subprocess.Popen(
        [sys.executable, "-m", SIMULATE, *options],
        cwd=copy,
        env=_environment(copy),
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        errors="replace",
        start_new_session=True,  # so that it can be killed together with its own processes
    )
    _processes.add(process)
    try:
        output, _ = process.communicate(timeout=timeout)
    except subprocess.TimeoutExpired:
        _kill(process)
        process.communicate()
        return None, ""
    finally:
        _processes.discard(process)
    return process.returncode, output


def _kill(process: subprocess.Popen[str]) -> None:
    """Kill a simulator and the processes that it has started."""
    if process.poll() is None:
        os.killpg(process.pid, signal.SIGKILL)


def kill_all() -> None:
    """Kill every simulator that this process has started; their runs fail."""
    for process in list(_processes):
        _kill(process)


@cache
def _passes(copy: Path, seed: int, scenario: tuple[str, ...], timeout: float) -> bool:
    code, output = _simulate(copy, ["--seeds", f"{seed}..{seed}", "--no-shrink", "--jobs", "1", *scenario], timeout)
    if code not in (_PASSED, _VACUOUS, None, *CAUGHT):
        raise RunFailed(f"seed {seed} without a bug: the simulator ended with {code}:\n{output[-_TAIL:]}")
    return code in (_PASSED, _VACUOUS)
