"""What the store's clients without Twisted need of the program that uses them."""

from __future__ import annotations

import subprocess
import sys

import pytest

from tests import ROOT
from tests.kits.greenlets import PATCHES, run_patched
from tests.kits.real_nodes.served_node import served
from zlayer_consensus.contrib import kv

ONLY_CALLS = """
import asyncio, sys, threading
from zlayer_consensus.contrib.kv import aio, blocking
if sys.argv[2] == "asyncio":
    written = asyncio.run(aio.KeyValueClient([sys.argv[1]], timeout=60).put("key", ""))
else:
    written = blocking.KeyValueClient([sys.argv[1]], timeout=60).put("key", "")
print(written.version, threading.active_count())
print(*{"twisted", "treq", "klein", "OpenSSL", "zlayer_consensus.node"} & set(sys.modules))
"""


@pytest.mark.slow
@pytest.mark.parametrize("driver", ["blocking", "asyncio"])
def test_program_that_only_calls_starts_no_thread_and_loads_neither_twisted_nor_the_node(driver: str) -> None:
    with served(kv.APPLICATION) as address:
        command = [sys.executable, "-W", "error", "-c", ONLY_CALLS, address, driver]
        done = subprocess.run(command, cwd=ROOT, text=True, capture_output=True, timeout=120, check=False)
    assert (done.returncode, done.stderr, done.stdout.split()) == (0, "", ["1", "1"])


@pytest.mark.slow
@pytest.mark.parametrize("library", PATCHES)
def test_watches_leases_and_locks_are_refused_with_greenlets(library: str) -> None:
    program = """
        from zlayer_consensus.contrib.kv import blocking
        with blocking.KeyValueClient(["127.0.0.1:1"]) as client:
            for use in (lambda: client.watch("a"), client.lease, lambda: client.lock("a")):
                try:
                    use()
                except RuntimeError as error:
                    print(str(error).split(",")[0])
    """
    assert run_patched(library, program) == f"{library} has replaced threads by greenlets\n" * 3
