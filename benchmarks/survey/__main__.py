"""Time each feature through each interface, beside a baseline, and print the worst ratios first."""

from __future__ import annotations

import argparse
import json
import os
import signal
import subprocess
import sys
from pathlib import Path
from tempfile import TemporaryDirectory

from tests import ROOT

from .._command import checkout, redraw
from .._machine import describe
from .._report import save
from .._suite import Suite
from ._run import GROUPS, RESULTS


def main() -> int:
    """Start the process that measures, in an environment in which every process imports the chosen checkout."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.survey", description=__doc__)
    parser.add_argument("groups", nargs="*", metavar="GROUP", help=f"one of {', '.join(GROUPS)}; without any, all")
    parser.add_argument(
        "--match", default="", metavar="REGEX", help="only rows whose feature, interface or input match"
    )
    parser.add_argument("--seed", type=int, default=1, help="draws the inputs")
    parser.add_argument("--checkout", type=checkout, default=ROOT, metavar="DIRECTORY", help="measure this one instead")
    parser.add_argument("--quick", action="store_true", help="tiny inputs, only to see that everything runs")
    parser.add_argument("--save", action="store_true", help="put a whole survey's result into benchmarks/README.md")
    options = parser.parse_args()
    unknown = sorted(set(options.groups) - set(GROUPS))
    if unknown:
        parser.error(f"no such group: {', '.join(unknown)}; there are {', '.join(GROUPS)}")
    is_whole = not (options.groups or options.match or options.quick)
    if options.save and not (is_whole and options.checkout == ROOT):
        parser.error("--save needs all rows, at full size, of this checkout")

    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with TemporaryDirectory(prefix="zconsensus-survey-") as directory:
        about = describe(directory) if options.save else {}
        code = _measure(options, Path(directory))
        if options.save and code == 0:
            rows = json.loads(Path(directory, RESULTS).read_text(encoding="utf-8"))
            save("survey", about | {"rounds": "1"}, rows)
            redraw(Suite())
        return code


def _measure(options: argparse.Namespace, directory: Path) -> int:
    """Run the process that measures, and return its exit code."""
    settings = [str(options.seed), str(int(options.quick)), options.match, *options.groups]
    command = [sys.executable, "-m", "benchmarks.survey._run", *settings]
    environment = _environment(Path(options.checkout).resolve(), directory)
    with subprocess.Popen(command, cwd=directory, env=environment) as measuring:
        try:
            return measuring.wait()
        except KeyboardInterrupt:
            measuring.terminate()  # it stops its nodes
            measuring.wait()
            return 1


def _environment(source: Path, directory: Path) -> dict[str, str]:
    """Return an environment with the product of ``source``, and everything else of this checkout."""
    # These would make each program compile its modules, write each line by itself, or call the user's own cluster.
    unwanted = ("PYTHONDONTWRITEBYTECODE", "PYTHONUNBUFFERED", "ZCONSENSUS_")
    environment = {name: value for name, value in os.environ.items() if not name.startswith(unwanted)}

    (directory / "zlayer_consensus").symlink_to(source / "zlayer_consensus")
    environment["PYTHONPATH"] = os.pathsep.join([str(directory), str(ROOT)])
    if source != ROOT:  # nothing is written into another checkout
        environment.setdefault("PYTHONPYCACHEPREFIX", str(directory / "bytecode"))
    return environment


if __name__ == "__main__":
    sys.exit(main())
