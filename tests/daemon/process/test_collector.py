"""Which Pythons have their garbage collector tuned by a node that owns its process."""

import subprocess
import sys

import pytest

from tests.kits.system import free_ports

PROGRAM = """
import gc, signal, sys, sysconfig
import zlayer_consensus as zc

directory, is_free_threaded, peer, client = sys.argv[1:]
sysconfig.get_config_vars()["Py_GIL_DISABLED"] = int(is_free_threaded)
before = gc.get_threshold(), gc.get_freeze_count()

async def main(node):
    gc.collect()
    print("tuned" if (gc.get_threshold(), gc.get_freeze_count()) != before else "left alone")
    signal.raise_signal(signal.SIGTERM)

application = zc.Application(lambda: zc.FunctionStateMachine({}, lambda state, command: None), name="idle", main=main)
members = [zc.InitialMember(1, f"127.0.0.1:{peer}", f"127.0.0.1:{client}")]
zc.run(1, members, directory, application, log_level="critical")
"""


@pytest.mark.slow
@pytest.mark.parametrize(("is_free_threaded", "expected"), [("0", "tuned"), ("1", "left alone")])
def test_collector_is_tuned_unless_python_is_free_threaded(tmp_path, is_free_threaded, expected):
    ports = map(str, free_ports(2))
    command = [sys.executable, "-c", PROGRAM, str(tmp_path / "data"), is_free_threaded, *ports]

    done = subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)

    assert (done.returncode, done.stdout.strip()) == (0, expected), done.stderr
