"""A node belongs to the reactor's thread."""

from __future__ import annotations

import inspect
import subprocess
import sys
import tempfile
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
from twisted.application.service import Service
from twisted.internet.defer import Deferred

from tests.kits.simulated_nodes.node_cluster import NodeTestCase
from tests.kits.system import child_environment, free_ports

LOOKUPS = {"leader_member", "refuse_nested_proposal"}
"""Like the properties, these methods change nothing and return nothing mutable, so any thread may call them."""
ARGUMENTS = {"what": "elect", "commands": [1], "voters": [1]}
IN_BACKGROUND = """
import threading
from twisted.internet import reactor
from twisted.internet.threads import blockingCallFromThread
import zlayer_consensus as zc

members = [zc.InitialMember(1, "127.0.0.1:7001")]
application = zc.Application(lambda: zc.FunctionStateMachine([], list.append))
service = zc.node_service(1, members, "data", application, reactor=reactor)
reactor.callWhenRunning(service.startService)
threading.Thread(target=reactor.run, args=[False], daemon=True).start()
blockingCallFromThread(reactor, service.node.wait.ready)
blockingCallFromThread(reactor, service.node.propose, "a")
print(blockingCallFromThread(reactor, service.node.read_state, list))
blockingCallFromThread(reactor, service.stopService)
"""


def required_arguments(method: Callable[..., object]) -> list[object]:
    _, *parameters = inspect.signature(method).parameters.values()
    required = [each for each in parameters if each.kind is not each.VAR_KEYWORD and each.default is each.empty]
    return [ARGUMENTS.get(each.name, 1) for each in required]


class WrongThreadTests(NodeTestCase):
    def assert_refused(self, call: Callable[..., object], *args: object, **options: object) -> None:
        with ThreadPoolExecutor(1) as pool:
            error = pool.submit(call, *args, **options).exception()
        self.assertIsInstance(error, RuntimeError, repr(call))
        self.assertIn("blockingCallFromThread", str(error))

    @pytest.mark.slow
    def test_every_method_raises_in_wrong_thread_and_has_no_effect(self) -> None:
        node: Any = self.leader
        before = node.metrics().last
        for each in (node, node.serving, node.raft_service):
            for name, function in inspect.getmembers(type(each), inspect.isfunction):
                if name == "watch":  # it starts only when its first result is awaited
                    self.assert_refused(anext(each.watch(*required_arguments(function))).send, None)
                elif function.__module__.startswith("zlayer_consensus") and name[0] != "_" and name not in LOOKUPS:
                    self.assert_refused(getattr(each, name), *required_arguments(function))
        self.assert_refused(node.read_state, len, stale=True)
        self.assert_refused(node.wait.ready)
        self.cluster.run(1)
        self.assertEqual((node.metrics().last, node.metrics().stopped, node.running), (before, False, Service.running))

    def test_stopping_leader_work_raises_in_wrong_thread(self) -> None:
        self.assert_refused(self.leader.while_leader(lambda node, leadership: Deferred()))

    def test_stopped_node_also_raises_in_wrong_thread(self) -> None:
        self.cluster.result(self.leader.shutdown())
        self.assert_refused(self.leader.propose, 1)

    @pytest.mark.slow
    def test_node_can_be_created_in_one_thread_and_run_in_another(self) -> None:
        text = IN_BACKGROUND.replace("7001", str(*free_ports(1)))
        with tempfile.TemporaryDirectory() as directory:
            command, environment = [sys.executable, "-c", text], child_environment()
            done = subprocess.run(command, cwd=directory, env=environment, capture_output=True, timeout=60, check=False)
        self.assertEqual((done.returncode, done.stdout, done.stderr), (0, b"['a']\n", b""))
