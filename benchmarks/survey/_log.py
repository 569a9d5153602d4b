"""A log without a snapshot: the log tool, a backup of the directory and its restore, and a node's replay."""

from __future__ import annotations

import pickle
import time
from functools import partial
from pathlib import Path

from ._applications import Stock, apply, numbered_add
from ._backups import NEW_CLUSTER, restart
from ._processes import Nodes, own, python, zconsensus
from ._rows import Plan, Row, Rows, known

_CHECKSUM = """
import click, pathlib, sys, zlib
for file in pathlib.Path(sys.argv[1]).rglob("*.seg"):
    zlib.crc32(file.read_bytes())
"""
_CALLERS = 1000


def rows(plan: Plan) -> Rows:
    """Yield the rows."""
    for size in plan.sizes(2000, 100_000):
        yield from _of_log(plan.directory / str(size), size)


def _of_log(directory: Path, size: int) -> Rows:
    commands = [pickle.dumps(numbered_add(number)) for number in range(size)]
    state = Stock()
    applying = own(lambda: [apply(state, pickle.loads(data)) for data in commands])
    printing = own(lambda: [_line(number, data) for number, data in enumerate(commands)])
    given = f"{size:,} entries"

    with Nodes(directory, "stock", 1, snapshot_policy="never") as nodes:
        empty = restart(nodes, 1)
        writing = nodes.spent(partial(nodes.run, 1, "write", size, _CALLERS))
        replay = known(restart(nodes, 1))
        yield Row("start", "twistd", given, replay, known(empty + applying), "the same without data + loads + apply")

        nodes.start_joiner()
        yield Row("new member", "HTTP", given, known(nodes.spent(nodes.add_joiner)), known(writing), "writing them")

    data = nodes.data()
    backup = directory / "backup"
    reading = python("-c", _CHECKSUM, data, repeats=2)
    checksum = "a script for the CRC of the files"
    saving = known(zconsensus("backup", "--directory", data, backup))
    yield Row("backup --directory", "zconsensus", given, saving, known(reading), checksum)

    further = {"": 0.0, " twice": reading, " + a line each": printing, " + loads + apply": applying}
    further[" + loads + apply + a line each"] = applying + printing
    application = ("--application", nodes.application)
    for feature, arguments, more in (
        ("log stat", (data,), ""),
        ("log verify", (data,), ""),
        ("log diff", (data, nodes.data(2)), " twice"),
        ("log dump --last 10", (data,), ""),
        ("log dump", (data,), " + a line each"),
        ("log dump --json", (data,), " + a line each"),
        ("log dump --payload decoded", (data, *application), " + loads + apply + a line each"),
        ("log replay", (data, *application), " + loads + apply + a line each"),
        ("log replay --state", (data, *application), " + loads + apply"),
        ("restore", (backup, "--out", directory / "new", *application, *NEW_CLUSTER), " + loads + apply"),
    ):
        ours = partial(zconsensus, *feature.split(), *arguments, exit_codes=(0, 1))  # the nodes were killed
        yield Row(feature, "zconsensus", given, ours, known(reading + further[more]), checksum + more)


def _line(number: int, data: bytes) -> str:
    return f"{number:<9} term 1 command {time.strftime('%F %T', time.gmtime(number))} {len(data)} {data[-6:].hex()}"
