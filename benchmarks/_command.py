"""The command line of a suite: measure clusters of real nodes, as ``make bench`` does."""

from __future__ import annotations

import argparse
import os
import shutil
import signal
import sys
import tempfile
from collections.abc import Iterable, Sequence

from ._machine import describe
from ._measure import Row
from ._report import DIRECTORY, Column, cells, load, save
from ._suite import Suite


def main(suite: Suite) -> int:
    """Measure, and print each result as soon as it is known."""
    parser = argparse.ArgumentParser(prog=f"python -m {suite.package}", description=__doc__)
    parser.add_argument(
        "parts", nargs="*", metavar="PART", help=f"one of {', '.join(suite.tables)}; without any, all of them"
    )
    parser.add_argument("--quick", action="store_true", help="small sizes, and fewer cases")
    parser.add_argument("--save", action="store_true", help="put the results into docs/benchmark")
    parser.add_argument("--redraw", action="store_true", help="measure nothing, and draw the saved results again")
    parser.add_argument("--against", metavar="DIRECTORY", type=checkout, help="another checkout, to compare with")
    parser.add_argument("--rounds", type=int, default=7, help="how often each case is measured; the median is reported")
    parser.add_argument("--seconds", type=float, default=1.0, help="the duration of each measurement")
    suite.add_arguments(parser)
    options = parser.parse_args()
    if unknown := sorted(set(options.parts) - set(suite.tables)):
        parser.error(f"no such part: {', '.join(unknown)}; there are {', '.join(suite.tables)}")
    if options.redraw:
        redraw(suite)
        return 0
    # Exit cleanly, so that the nodes are stopped too.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    signal.signal(signal.SIGHUP, lambda *_: sys.exit(1))
    for missing in filter(None, suite.missing()):
        print(f"Left out: {missing}", file=sys.stderr)
    directory = tempfile.mkdtemp(prefix="zconsensus-bench-")
    try:
        about = describe(directory)
        for part in options.parts or suite.tables:
            home = os.path.join(directory, part)
            os.mkdir(home)
            rows = _print(part, suite.tables[part], suite.measure(part, home, options))
            if options.save and rows and part not in suite.printed_only:
                rounds = 1 if part in suite.measured_once else options.rounds
                save(part, about | {"rounds": str(rounds)}, rows)
                redraw(suite)
            shutil.rmtree(home)
    finally:
        shutil.rmtree(directory)
    return 0


def redraw(suite: Suite) -> None:
    """Write the tables and charts of the saved results."""
    for name, text in suite.render(load()).items():
        (DIRECTORY / name).write_text(text, encoding="utf-8")
    try:
        for path, text in suite.pages(load()).items():
            path.write_text(text, encoding="utf-8")
    except LookupError as error:  # the benchmark goes on without a peer that is not installed
        print(f"Left out: {error}", file=sys.stderr)


def _print(title: str, columns: Sequence[Column], rows: Iterable[Row]) -> list[Row]:
    """Print the rows as they come, and return them."""
    widths = [max(len(column.heading), column.width) for column in columns]
    print(
        f"\n{title}\n" + "  ".join(column.heading.ljust(width) for column, width in zip(columns, widths, strict=True)),
        flush=True,
    )
    seen = []
    for row in rows:
        seen.append(row)
        print("  ".join(cell.ljust(width) for cell, width in zip(cells(columns, row), widths, strict=True)), flush=True)
    return seen


def checkout(path: str) -> str:
    """Return the path of a checkout, as the type of an option."""
    # Its nodes would otherwise run the installed code, and look just as fast.
    if not os.path.isdir(os.path.join(path, "zlayer_consensus")):
        raise argparse.ArgumentTypeError(f"{path} is not a checkout of this project")
    return path
