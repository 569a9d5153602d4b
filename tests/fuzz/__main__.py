"""
``python -m tests.fuzz [NAME ...] [--seconds N] [--seed N]``: search for input that breaks a decoder.

atheris mutates valid input at random, and keeps inputs that reach new code. Without ``--seconds``, the search is short
and depends only on the seed. A failing input is printed, so that it can be turned into a test.
"""

from __future__ import annotations

import argparse
import importlib
import os
import shutil
import sys
import tempfile
import time
import traceback
from contextlib import redirect_stderr
from functools import partial
from io import StringIO
from pathlib import Path
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from .targets import Target

_INPUT_SECONDS = 30
"""The processor time that one input may take. It usually takes a few ms."""
_INPUT_TIMEOUT = 600
"""Seconds after which an input hangs. At a low priority, the search may get a hundredth of a processor."""
_MEMORY_LIMIT = 1024
"""MiB that the process may use."""


def main(*packages: str) -> int:
    """Search the ``targets`` of these packages, and return 1 if an input was found. The first is the one that runs."""
    parser = argparse.ArgumentParser(prog=f"python -m {packages[0]}", description=__doc__)
    parser.add_argument("names", nargs="*", metavar="NAME", help="a decoder; without any, all of them")
    parser.add_argument("--seconds", type=int, help="how long all searches take together")
    parser.add_argument("--seed", type=int, default=1, help="for other random changes (default: 1)")
    options = parser.parse_args()
    try:
        # Imported by name, because it has no type stubs, and no wheels for most platforms.
        atheris: Any = importlib.import_module("atheris")
    except ImportError:
        print("Skipped: atheris is not installed. setup.cfg says on which platforms it is available.")
        return 0
    # atheris lists every instrumented module on standard error.
    with redirect_stderr(StringIO()), atheris.instrument_imports(["zlayer_consensus"], ["zlayer_consensus.testing"]):
        modules = [importlib.import_module(f"{package}.targets") for package in packages]
    targets = {name: target for module in modules for name, target in module.TARGETS.items()}
    unknown = sorted(set(options.names) - set(targets))
    if unknown:
        parser.error(f"no such decoder: {', '.join(unknown)}; there are {', '.join(targets)}")
    chosen = options.names or list(targets)
    failed = 0
    for name in chosen:
        target = targets[name]
        length = f"-max_total_time={options.seconds // len(chosen) or 1}" if options.seconds else f"-runs={target.runs}"
        failed += _search(atheris, name, target, [length, f"-seed={options.seed}"])
    return 1 if failed else 0


def _check(target: Target, found: Path, data: bytes) -> None:
    started = time.process_time()
    try:
        target.check(data)
        if time.process_time() - started > _INPUT_SECONDS:
            raise TimeoutError(f"the input has taken more than {_INPUT_SECONDS} s of processor time")
    except BaseException:
        found.write_bytes(data)
        raise


def _search(atheris: Any, name: str, target: Target, settings: list[str]) -> bool:
    """Search in a child process, because libFuzzer exits when it is done. Return whether an input was found."""
    directory = Path(tempfile.mkdtemp())
    try:
        corpus, output, found = (directory / each for each in ("corpus", "output", "found"))
        corpus.mkdir()
        found.mkdir()
        for number, seed in enumerate(target.seeds()):
            (corpus / str(number)).write_bytes(seed)
        settings += [f"-artifact_prefix={found}/", f"-timeout={_INPUT_TIMEOUT}", f"-rss_limit_mb={_MEMORY_LIMIT}"]
        sys.stdout.flush()
        child = os.fork()
        if child == 0:
            try:
                tempfile.tempdir = str(directory)
                with open(output, "wb") as file:
                    os.dup2(file.fileno(), 1)
                    os.dup2(file.fileno(), 2)
                atheris.Setup([name, *settings, str(corpus)], partial(_check, target, found / "error"))
                atheris.Fuzz()
            except BaseException:
                traceback.print_exc()
            finally:
                sys.stderr.flush()
                os._exit(1)
        _, status = os.waitpid(child, 0)
        printed = output.read_text(errors="replace").strip()
        if status == 0:
            print(f"{name:<16} {printed.splitlines()[-1]}", flush=True)
            return False
        print(f"{name}: FAILED\n{printed[-4000:]}")
        for path in found.iterdir():
            kind = path.name.partition("-")[0]
            print(f"\nThe input ({kind}), for a test:\nTARGETS[{name!r}].check({path.read_bytes()!r})", flush=True)
        return True
    finally:
        shutil.rmtree(directory)


if __name__ == "__main__":
    sys.exit(main(__package__))
