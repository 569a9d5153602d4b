"""A node on a real reactor names the function that blocks it."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from tests.kits.system import child_environment, free_ports

pytestmark = pytest.mark.slow

PAUSES = """
import time
from twisted.internet import task

pauses = []

def watch_for_pauses():
    turns = [time.monotonic()]
    def turn():
        turns.append(time.monotonic())
        if turns[-1] - turns[-2] > 0.7:  # the watchdog needs 0.8 s
            pauses.append(turns[-1] - turns[-2])
    task.LoopingCall(turn).start(0.01)
"""
"""A module that notes the real pauses of the event loop. Only as many functions may be blamed, on any machine."""

PROGRAM = """
import json, os, subprocess, sys, threading, time
from twisted.internet import task
from twisted.logger import formatEvent, globalLogPublisher
import zlayer_consensus as zc
from zlayer_consensus.node._health import _watchdog
from pauses import pauses, watch_for_pauses

logged = threading.Event()
lines = []

def observe(event):
    if "stack" in event:
        lines.append(formatEvent(event))
        if "call_service" in event["stack"]:
            logged.set()

def call_service(*_):
    assert logged.wait(60)  # so it is logged while the loop is still blocked

async def block(node, reactor):
    call_service()

async def apply(node, reactor):
    await node.propose(1)

async def suspend(node, reactor):
    subprocess.run(["sh", "-c", f"kill -STOP {os.getpid()}; sleep 4.5; kill -CONT {os.getpid()}"])
    time.sleep(0.05)  # it is still in this function when the other thread wakes up

async def main(reactor):
    if sys.argv[1] == "suspend":
        _watchdog._STEP_SECONDS = 2.0  # the time that the loop has to go on; the suspension outlasts both steps
    members = [zc.InitialMember(1, f"127.0.0.1:{sys.argv[2]}")]
    application = zc.Application(lambda: zc.FunctionStateMachine([], lambda _, __: call_service() or time.sleep(0.5)))
    service = zc.node_service(1, members, "data", application, reactor=reactor)
    service.startService()
    watch_for_pauses()
    await service.node.wait.ready()
    await globals()[sys.argv[1]](service.node, reactor)
    await task.deferLater(reactor, 0.5)
    found = service.node.metrics().problems
    problems = [[each.kind, each.text] for each in found if each.kind in ("stalled", "slow_function")]
    await service.stopService()
    for each in threading.enumerate():
        if "watchdog" in each.name:
            each.join(60)
    threads = [each.name for each in threading.enumerate() if "watchdog" in each.name]
    print(json.dumps({"lines": lines, "problems": problems, "threads": threads, "pauses": len(pauses)}))

globalLogPublisher.addObserver(observe)
task.react(main)
"""


def run(directory: Path, program: str, *arguments: str) -> Any:
    (directory / "pauses.py").write_text(PAUSES, encoding="utf-8")
    (directory / "program.py").write_text(program, encoding="utf-8")
    command = [sys.executable, "program.py", *arguments, str(free_ports(1)[0])]
    return json.loads(subprocess.check_output(command, cwd=directory, env=child_environment(), timeout=120))


def reports_on(name: str, reports: list[Any], other_pauses: int) -> list[Any]:
    """Return the reports that contain a name. Each other one needs a pause that a busy machine has caused."""
    others = [each for each in reports if name not in str(each)]
    assert len(others) <= other_pauses, others
    return [each for each in reports if each not in others]


def test_blocking_function_is_logged_at_once_and_named_in_the_status_and_the_thread_ends(tmp_path: Path) -> None:
    seen = run(tmp_path, PROGRAM, "block")
    [line] = reports_on("call_service", seen["lines"], seen["pauses"] - 1)
    [(kind, text)] = reports_on("call_service", seen["problems"], seen["pauses"] - 1)
    assert "call_service (program.py:19) blocks its event loop" in line
    assert "in block\n" in line and "in wait\n" in line
    assert kind == "slow_function" and text.endswith(" s by call_service (program.py:19)")
    assert seen["threads"] == []


def test_blocking_apply_is_one_problem_that_names_its_entry(tmp_path: Path) -> None:
    seen = run(tmp_path, PROGRAM, "apply")
    assert len(reports_on("by apply, at entry", seen["problems"], seen["pauses"] - 1)) == 1
    assert "call_service" not in str(seen["problems"])


def test_no_function_is_blamed_when_the_process_was_suspended(tmp_path: Path) -> None:
    seen = run(tmp_path, PROGRAM, "suspend")
    assert reports_on("in suspend", seen["lines"], seen["pauses"] - 1) == []
    assert len(reports_on("stalled", seen["problems"], seen["pauses"] - 1)) == 1
    assert "suspend (" not in str(seen["problems"])


MIGRATION = """
import json, sys, time
from twisted.internet import task
import zlayer_consensus as zc
from pauses import pauses, watch_for_pauses

def migrate(state, context):
    time.sleep(1.5)
    return state

def machine():
    return zc.FunctionStateMachine({}, lambda state, command: None)

async def main(reactor):
    members = [zc.InitialMember(1, f"127.0.0.1:{sys.argv[1]}")]
    first = zc.Application(machine)
    for application in first, zc.Application(machine, version=2, previous=first, migrate=migrate):
        service = zc.node_service(1, members, "data", application, reactor=reactor)
        service.startService()
        if application is not first:
            watch_for_pauses()
        await service.node.wait.metrics(lambda status: status.applied_version == application.version)
        await service.node.propose(1)
        await task.deferLater(reactor, 0.5)
        found = service.node.metrics().problems
        problems = [[each.text, each.remedy] for each in found if each.kind in ("stalled", "slow_function")]
        await service.stopService()
    print(json.dumps({"problems": problems, "pauses": len(pauses)}))

task.react(main)
"""


def test_pause_of_a_migration_is_named_and_no_thread_is_recommended(tmp_path: Path) -> None:
    """The node rehearses the migration at its start, and then runs it."""
    seen = run(tmp_path, MIGRATION)
    [(text, remedy)] = reports_on("migrat", seen["problems"], seen["pauses"] - 2)
    assert text.endswith(" s by the migration to version 2")
    assert "thread" not in remedy
