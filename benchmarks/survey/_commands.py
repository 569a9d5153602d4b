"""What imports, the start of a node, and the commands for a running cluster cost."""

from __future__ import annotations

from functools import cache, partial

from ._processes import Nodes, python, zconsensus
from ._rows import Plan, Row, Rows, known

_IMPORTS = {
    "import zlayer_consensus as zc; zc.Application": "import dataclasses, cbor2",
    "from zlayer_consensus.blocking import ApplicationClient": "import dataclasses, cbor2, http.client",
    "from zlayer_consensus.aio import ApplicationClient": "import dataclasses, cbor2, asyncio",
    "from zlayer_consensus.client import ApplicationClient": "import cbor2, treq",
    "from zlayer_consensus.testing import Cluster": "import twisted.trial.unittest",
}
"""Each with its baseline."""
_COMMANDS = (
    ("status",),
    ("doctor",),
    ("member", "list"),
    ("propose", "Add", '{"item": "a", "count": 1}'),
    ("query", "Count", '{"item": "a"}'),
)
_SCRIPT = """
import click, http.client, json, ssl, sys, tomllib
connection = http.client.HTTPSConnection(sys.argv[1], context=ssl.create_default_context(cafile=sys.argv[2]))
connection.request("GET", "/health")
connection.getresponse().read()
"""
_REPEATS = 2
"""The first run may have to compile modules."""


def rows(plan: Plan) -> Rows:
    """Yield the rows."""
    run = partial(python, "-c", repeats=_REPEATS)
    command = partial(zconsensus, repeats=_REPEATS, exit_codes=(0, 1))  # doctor may have warnings
    for code, plain in _IMPORTS.items():
        yield Row(
            "import", "Python", code.replace("zlayer_consensus", "..."), partial(run, code), partial(run, plain), plain
        )

    click = cache(partial(run, "import click"))
    for words in ((), ("log",), ("backup",), ("restore",)):
        yield Row("--help", "zconsensus", " ".join(words), partial(command, *words, "--help"), click, "import click")

    with Nodes(plan.directory / "nodes", "stock", 3) as nodes:
        nodes.kill(3)
        before = nodes.seconds()
        nodes.start(3)
        imports = "import twisted.scripts.twistd, klein, treq, pydantic"
        yield Row("start", "twistd", "no data", known(nodes.seconds() - before), partial(run, imports), imports)

        script = cache(partial(run, _SCRIPT, nodes.address(1), nodes.authority))
        for words in _COMMANDS:
            ours = partial(command, *words, "--config", nodes.config())
            yield Row(words[0], "zconsensus", "3 nodes", ours, script, "a script with click and http.client")
