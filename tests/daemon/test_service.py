"""Tests for ``twistd zconsensus`` that need no reactor: options, exit codes, the clock and garbage collection."""

from __future__ import annotations

import contextlib
import gc
import io
import json
import os
import sys
import tempfile
import time
import weakref
from collections import deque
from collections.abc import Callable
from itertools import count
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
from cryptography import x509
from klein import Klein
from twisted.internet.error import CannotListenError
from twisted.internet.task import Clock
from twisted.python.usage import UsageError
from twisted.trial.unittest import SynchronousTestCase
from twisted.web.test.requesthelper import DummyRequest

from tests.kits.applications import counter
from tests.kits.applications.functions import function_application
from tests.kits.network.pki import issue, write
from zlayer_consensus import errors
from zlayer_consensus._config.file import ConfigFileError
from zlayer_consensus._util.clock import install_monotonic_clock
from zlayer_consensus._util.monotonic import monotonic_source
from zlayer_consensus.daemon._api._web._errors import ErrorResponses
from zlayer_consensus.daemon._application import application_named, application_resource
from zlayer_consensus.daemon._assembly import Recovering
from zlayer_consensus.daemon._config._parser import load_config
from zlayer_consensus.daemon._process._failure import explain
from zlayer_consensus.daemon._process._gc import CollectorStats, collect_on_growth, collect_periodically, tune_collector
from zlayer_consensus.daemon.service import Options
from zlayer_consensus.node import declaration_of
from zlayer_consensus.node._application._application import Application
from zlayer_consensus.node._base._background import BackgroundTasks
from zlayer_consensus.raft import Entry, EntryKind, HardState, LogWrite, Member, Membership
from zlayer_consensus.storage import FileLogStore, InlineExecutor

CONFIG = """
[node]
id = 1
data_dir = "data"
application = "{application}"
[listen]
peer = "tcp:7001:interface=127.0.0.1"
client = "tcp:8001:interface=127.0.0.1"
[cluster]
members = [{{ id = 1, peer = "127.0.0.1:7001", client = "127.0.0.1:8001" }}]
"""


_modules = count()


class OptionsTests(SynchronousTestCase):
    def write(self, text: str = CONFIG, application: str = counter.NAME) -> str:
        temporary = tempfile.TemporaryDirectory()
        self.addCleanup(temporary.cleanup)
        path = os.path.join(temporary.name, "node.toml")
        with open(path, "w", encoding="utf-8") as file:
            file.write(text.format(application=application) if "{application}" in text else text)
        return path

    def run_options(self, *arguments: str) -> tuple[int | None, str, str, Options]:
        """Parse a command line. Return the exit code (None if it did not exit), stdout, stderr and the options."""
        options, out, err, code = Options(), io.StringIO(), io.StringIO(), None
        with contextlib.redirect_stdout(out), mock.patch.object(sys, "__stderr__", err):
            try:
                options.parseOptions(list(arguments))
            except SystemExit as stop:
                code = stop.code
        assert code is None or isinstance(code, int)
        return code, out.getvalue(), err.getvalue(), options

    def assert_refused(self, *arguments: str) -> str:
        """Assert exit code 2 and a one-line error, and return that line."""
        code, out, err, _ = self.run_options(*arguments)
        self.assertEqual((code, out), (2, ""))
        self.assertTrue(err.startswith("zconsensus: ") and err.endswith("\n") and err.count("\n") == 1, repr(err))
        return err

    def test_config_option_loads_the_file(self) -> None:
        for option in ("--config", "-c"):
            code, out, err, options = self.run_options(option, self.write())
            self.assertEqual((code, out, err), (None, "", ""))
            self.assertEqual(options.settings.node_id, 1)
            self.assertTrue(os.path.isabs(options.settings.data_dir))

    def test_check_option_creates_no_files(self) -> None:
        path = self.write()
        self.run_options("--config", path, "--check")
        self.assertEqual(os.listdir(os.path.dirname(path)), ["node.toml"])

    def test_check_option_accepts_a_valid_configuration(self) -> None:
        path = self.write()
        code, out, err, _ = self.run_options("--config", path, "--check")
        self.assertEqual((code, err), (0, ""))
        self.assertIn(f"{path}: node 1", out)

    def test_check_refuses_peer_certificate_without_client_usage(self) -> None:
        """A member also uses its certificate as a client, when it calls other members."""
        path, root = self.write(), issue("root", None)
        server_only = issue("node-1", root, [x509.ExtendedKeyUsage([x509.OID_SERVER_AUTH])])
        files = write(Path(path).absolute().parent, [server_only], [root])
        with open(path, "a", encoding="utf-8") as file:
            file.write('\n[tls.peer]\ncertificate = "{}"\nkey = "{}"\nauthority = "{}"\n'.format(*files))
        self.assertIn(
            "fails in a handshake: as a client (clientAuth)", self.assert_refused("--config", path, "--check")
        )

    def test_check_refuses_an_application_that_cannot_be_loaded(self) -> None:
        for application, problem in (
            ("no_such_module:App", 'node.application = "no_such_module:App": no_such_module cannot be imported'),
            ("os:App", "has no attribute App"),
            ("collections:OrderedDict", "must be an Application"),
        ):
            self.assertIn(problem, self.assert_refused("--config", self.write(application=application), "--check"))

    def test_check_refuses_an_application_that_calls_sys_exit(self) -> None:
        module = self.write_module("import sys\nsys.exit()\n")
        line = self.assert_refused("--config", self.write(application=f"{module}:app"), "--check")
        self.assertIn("cannot be imported (SystemExit", line)

    def test_check_refuses_a_factory_of_the_machine_that_calls_sys_exit(self) -> None:
        module = self.write_module("import sys\napp = zc.Application(lambda: sys.exit())\n")
        line = self.assert_refused("--config", self.write(application=f"{module}:app"), "--check")
        self.assertIn("cannot create its state machine (SystemExit", line)

    def test_missing_module_is_reported_with_the_search_path(self) -> None:
        self.patch(sys, "path", [*sys.path, "/srv/elsewhere"])
        line = self.assert_refused("--config", self.write(application="no_such_module:app"), "--check")
        self.assertRegex(line, "Python has looked in .*/srv/elsewhere; .* PYTHONPATH")

    def test_check_option_refuses_application_incompatible_with_stored_data(self) -> None:
        module = self.write_module(
            "def release(request=str, name='seats', version=2):\n"
            "    return zc.Application(machine, types=zc.declare_raft_types(request), name=name, version=version)\n"
            "same, wider, older = release(), release(str | int, version=3), release(version=1)\n"
            "changed, other = release(int, version=3), release(name='shop')\n"
        )
        path = self.write(application=f"{module}:same")
        same = application_named(f"{module}:same", path)
        release = declaration_of(same, same.make_machine())
        recorded = Membership.initial([Member(1, bytes(16), "127.0.0.1:7001")], release.levels, release.schema)
        log = FileLogStore(load_config(path).data_dir, node_id=1, executor=InlineExecutor(), segment_bytes=1 << 20)
        self.successResultOf(log.open())
        entry = Entry.make(1, 1, EntryKind.CONFIG, recorded.encode(), 0, 0)
        self.successResultOf(log.write(LogWrite(entries=(entry,), hard_state=HardState(1, 0, 1))))
        self.addCleanup(log.close)
        text = Path(path).read_text(encoding="utf-8")
        for name, expected, message in (
            ("same", 0, ""),
            ("wider", 0, ""),
            ("changed", 15, "request has changed its type from str to int"),
            ("older", 15, "works at application version 2"),
            ("other", 2, "the cluster runs seats, and this node runs shop"),
        ):
            Path(path).write_text(text.replace(":same", f":{name}"), encoding="utf-8")
            code, _, err, _ = self.run_options("--config", path, "--check")
            self.assertEqual(code, expected, err)
            self.assertIn(message, err)

    @pytest.mark.slow
    def test_check_refuses_an_initial_state_that_is_too_large(self) -> None:
        module = self.write_module(
            "application = zc.Application(lambda: zc.FunctionStateMachine([bytes(20 << 20)], max))\n"
        )
        line = self.assert_refused("--config", self.write(application=f"{module}:application"), "--check")
        self.assertIn("must have room for the initial state", line)

    def write_module(self, text: str) -> str:
        """Write a module that defines ``machine`` and contains ``text``, and return its name."""
        directory = tempfile.TemporaryDirectory()
        self.addCleanup(directory.cleanup)
        name = f"own_application_{next(_modules)}"
        with open(os.path.join(directory.name, f"{name}.py"), "w", encoding="utf-8") as file:
            file.write("import types\nimport zlayer_consensus as zc\n")
            file.write("from zlayer_consensus.storage import FunctionStateMachine\n")
            file.write("def machine():\n    return FunctionStateMachine([], lambda state, item: state.append(item))\n")
            file.write(text)
        self.patch(sys, "path", [directory.name, *sys.path])
        self.addCleanup(sys.modules.pop, name, None)
        return name

    def test_check_explains_wrong_application_arguments(self) -> None:
        for arguments, problem in (
            ("machine, ressource=None", "unexpected keyword argument 'ressource'"),
            ("machine, types=types", "types must be a RaftTypes, from declare_raft_types, not <module 'types'"),
            ("machine, resource='/app'", "resource must be a function of the node, not '/app'"),
            ("machine()", "each node needs a state machine of its own: pass a function that makes one"),
            ("{}", "an application needs a function that makes a state machine, not {}"),
            ("dict", "cannot create its state machine (TypeError: dict does not provide IStateMachine"),
        ):
            module = self.write_module(f"application = zc.Application({arguments})\n")
            line = self.assert_refused("--config", self.write(application=f"{module}:application"), "--check")
            self.assertIn(problem, line)

    def test_resource_function_that_raises_or_returns_no_resource_is_refused(self) -> None:
        def klein(node: Any) -> Any:
            return Klein()

        def broken(node: Any) -> Any:
            raise KeyError("page")

        def exits(node: Any) -> Any:
            sys.exit()

        for pages, problem in (
            (exits, 'exits": fails with SystemExit'),
            (klein, 'klein": must return a web resource, not a Klein: return its resource()'),
            (broken, "broken\": fails with KeyError: 'page'"),
        ):
            pages.__qualname__ = pages.__name__  # the message would shorten a name that includes this test's
            application: Application = function_application({}, lambda state, command: None, resource=pages)
            error = self.assertRaises(ConfigFileError, application_resource, application, None, "node.toml")
            self.assertIn("node.toml: application.resource = ", str(error))
            self.assertIn(problem, str(error))
        self.assertEqual(len(self.flushLoggedErrors(KeyError, SystemExit)), 2)

    def test_wrong_usage_exits_with_a_one_line_error(self) -> None:
        path = self.write(CONFIG.replace("id = 1\n", "id = 0\n"))
        for arguments, problem in (
            ((), "--config FILE"),
            (("--config", path), f"{path}: node.id = 0: must be an integer between"),
            (("--colour",), "--colour"),
            (("--config", self.write(), "more"), "unexpected argument more"),
        ):
            self.assertIn(problem, self.assert_refused(*arguments))

    def test_sample_configuration_is_valid(self) -> None:
        code, out, err, _ = self.run_options("--sample")
        self.assertEqual((code, err), (0, ""))
        self.assertEqual(self.run_options("--config", self.write(out))[0], None)

    def test_check_of_a_file_without_an_application_shows_the_choices(self) -> None:
        sample = self.run_options("--sample")[1]
        problem = self.assert_refused("--check", "--config", self.write(sample))
        self.assertIn('node.application: is missing; set it to "package.module:attribute"', problem)

    def test_version_option_prints_the_version_of_this_package(self) -> None:
        code, out, _, _ = self.run_options("--version")
        self.assertEqual(code, 0)
        self.assertRegex(out, r"\Azlayer-consensus \d")

    def test_help_shows_options_example_and_exit_codes(self) -> None:
        code, out, _, _ = self.run_options("--help")
        self.assertEqual(code, 0)
        for text in ("--config=", "--check", "--sample", "APPLICATION=stock:application\n"):
            self.assertIn(text, out)
        for exit_code in (2, 3, 4, 5, 6, 7, 8):
            self.assertRegex(out, rf"\n +{exit_code}   \w")
        self.assertLessEqual(max(map(len, out.splitlines())), 120)

    def test_extra_argument_raises_usage_error(self) -> None:
        with self.assertRaises(UsageError):
            Options().parseArgs("more")


class ExitCodeTests(SynchronousTestCase):
    def test_explain_maps_each_error_to_its_exit_code(self) -> None:
        """The project's errors declare their codes (docs/reference/errors.rst), and other errors are mapped to one."""
        expected: list[tuple[BaseException, int]] = [
            (ConfigFileError("f", "k", 1, "rule"), 2),
            (CannotListenError("127.0.0.1", 1, OSError(98, "in use")), 3),
            (errors.StorageLocked("d", "process 1"), 4),
            (PermissionError(13, "Permission denied", "d"), 6),
            (errors.NodeStopped(errors.StorageFull("write", "f", "ENOSPC")), 6),
            (ZeroDivisionError("somewhere"), 7),
        ]
        for error, code in expected:
            self.assertEqual(explain(error)[0], code, repr(error))

    def test_error_explanation_is_a_single_line(self) -> None:
        for error in (ValueError("two\nlines"), errors.StorageCorrupt("f", 1, "a\nb"), errors.NodeStopped()):
            self.assertNotIn("\n", explain(error)[1])

    def test_error_explanation_says_what_to_do(self) -> None:
        self.assertIn("replace the member", explain(errors.IncarnationMismatch(1, "aa", "bb"))[1])
        self.assertIn("new id", explain(errors.NodeRemoved(1))[1])
        self.assertIn("never delete it", explain(errors.StorageCorrupt("f", 1, "x"))[1])
        self.assertIn("make room", explain(errors.StorageFull("write", "f", "ENOSPC"))[1])


class ClockTests(SynchronousTestCase):
    def test_monotonic_clock_ignores_wall_clock_changes(self) -> None:
        """Timers must not be affected when the time of day is changed (H-14)."""
        source = monotonic_source()
        with mock.patch.object(time, "time", return_value=0.0):
            first, second = source(), source()
        self.assertGreater(first, 0)
        self.assertGreaterEqual(second, first)

    def test_clock_falls_back_to_time_monotonic_without_clock_boottime(self) -> None:
        with mock.patch.object(time, "clock_gettime", side_effect=OSError(22, "Invalid argument")):
            self.assertIs(monotonic_source(), time.monotonic)

    def test_reactor_time_is_continuous_and_ignores_clock_steps(self) -> None:
        """If installing the monotonic clock made the time jump, calls that are already scheduled would run late."""
        clock, now = Clock(), [50.0]
        clock.advance(1000)
        with mock.patch("zlayer_consensus._util.clock.monotonic_source", return_value=lambda: now[0]):
            install_monotonic_clock(clock)
        clock.rightNow -= 600
        now[0] += 2
        self.assertEqual(clock.seconds(), 1002)


class GarbageCollectorTests(SynchronousTestCase):
    def setUp(self) -> None:
        thresholds, callbacks = gc.get_threshold(), list(gc.callbacks)
        self.addCleanup(gc.set_threshold, *thresholds)
        self.addCleanup(gc.callbacks.__setitem__, slice(None), callbacks)

    @pytest.mark.slow
    def test_garbage_collection_never_scans_all_objects_of_a_large_state(self) -> None:
        recovered = [[number] for number in range(1_000_000)]
        seconds = count()  # so that each collection is a long one
        tune_collector(CollectorStats(lambda: next(seconds)))
        examined = [0, 0, 0]

        def record(phase: str, info: dict[str, int]) -> None:
            if phase == "start":
                oldest = info["generation"]
                objects = sum(len(gc.get_objects(generation)) for generation in range(oldest + 1))
                examined[oldest] = max(examined[oldest], objects)

        gc.callbacks.append(record)
        state = [[number] for number in range(500_000)]
        self.assertGreater(examined[2], 0, "a full collection must have run")
        self.assertLess(examined[1], 100_000)
        self.assertLess(examined[2], len(state) / 2, f"even with {len(recovered)} frozen objects")

    @pytest.mark.slow
    def test_garbage_is_collected_periodically_when_allocations_and_frees_balance(self) -> None:
        """Python collects when allocations exceed frees, which never happens while a full history replaces entries."""
        seconds = count()  # so that each collection is a long one
        tune_collector(CollectorStats(lambda: next(seconds)))
        clock = Clock()
        collect_periodically(BackgroundTasks(clock, mock.Mock()).repeat, clock.seconds)  # the process is always busy
        history = deque([number] for number in range(300_000))
        examined = []

        def record(phase: str, info: dict[str, int]) -> None:
            if phase == "start":
                examined.append(sum(len(gc.get_objects(each)) for each in range(info["generation"] + 1)))

        gc.callbacks.append(record)
        for number in range(200_000):
            history.popleft()
            history.append([number])
            if number % 1000 == 0:
                clock.advance(0.2)
        self.assertGreater(len(examined), 190)
        self.assertLess(max(examined[40:]), 50_000)

    def test_idle_process_collects_garbage_less_often(self) -> None:
        """Each collection wakes the CPU. The normal frequency returns as soon as there is work."""
        clock = Clock()
        cpu_time = 0.0
        collect_periodically(BackgroundTasks(clock, mock.Mock()).repeat, lambda: cpu_time)
        rounds = 0

        def record(phase: str, _info: dict[str, int]) -> None:
            nonlocal rounds
            rounds += phase == "start"

        gc.disable()
        self.addCleanup(gc.enable)
        gc.callbacks.append(record)
        clock.pump([0.01] * 1000)
        self.assertLessEqual(rounds, 21)
        rounds = 0
        for _ in range(1000):
            cpu_time += 0.005
            clock.advance(0.01)
        self.assertGreaterEqual(rounds, 48)

    def frozen_cycle(self) -> Callable[[], object]:
        """Return a weak reference to garbage that was frozen while it was in use."""
        cycle = Clock()
        cycle.callLater(1, lambda: None)
        gc.freeze()
        return weakref.ref(cycle)

    @pytest.mark.slow
    def test_frozen_cycles_are_collected_when_memory_has_grown_by_half(self) -> None:
        clock, memory, cycle = Clock(), (100, 100), self.frozen_cycle()
        collect_on_growth(
            BackgroundTasks(clock, mock.Mock()).repeat, lambda: 0, lambda: memory if cycle() else (100, 100)
        )
        for too_little, enough in (((150, 150), (151, 100)), ((150, 150), (100, 151))):
            cycle, memory = self.frozen_cycle(), too_little
            clock.advance(2)
            gc.collect()
            self.assertIsNotNone(cycle())
            memory = enough
            clock.advance(2)
            self.assertIsNone(cycle())
            self.assertLess(len(gc.get_objects()), 1000, "the survivors are frozen again")

    @pytest.mark.slow
    def test_full_collection_comes_less_often_after_one_that_has_freed_nothing(self) -> None:
        clock, memory, collected_at = Clock(), 100, []
        collect_on_growth(BackgroundTasks(clock, mock.Mock()).repeat, lambda: 0, lambda: (memory,))
        for memory in (200, 400, 700, 2000, 2900, 11_000, 11_700):
            cycle = self.frozen_cycle()
            clock.advance(2)
            collected_at += [memory] * (cycle() is None)
        self.assertEqual(collected_at, [200, 700, 2900, 11_700])

    @pytest.mark.slow
    def test_memory_growth_from_more_connections_triggers_no_full_collection(self) -> None:
        clock, connections, memory = Clock(), 0, 100
        collect_on_growth(BackgroundTasks(clock, mock.Mock()).repeat, lambda: connections, lambda: (memory,))
        cycle = self.frozen_cycle()
        for connections in (1000, 12_000, 0, 12_000):
            memory = 100 + connections
            clock.pump([2, 2])
        self.assertIsNotNone(cycle())
        connections, memory = 0, 2 * memory
        clock.advance(2)
        self.assertIsNone(cycle())

    @pytest.mark.slow
    def test_full_collection_with_thousands_of_connections_waits_for_fourfold_growth_after_their_own(self) -> None:
        clock, connections, memory, collected_at = Clock(), 0, 100, []
        collect_on_growth(BackgroundTasks(clock, mock.Mock()).repeat, lambda: connections, lambda: (memory,))
        connections = 12_000  # they are accepted long before all their requests are served
        for memory in (110, 200, 400, 600, 610, 1200, 2300, 2500):
            cycle = self.frozen_cycle()
            clock.advance(2)
            collected_at += [memory] * (cycle() is None)
        self.assertEqual(collected_at, [2500])

    def test_first_memory_measurement_triggers_no_full_collection(self) -> None:
        clock, memory = Clock(), 0
        collect_on_growth(BackgroundTasks(clock, mock.Mock()).repeat, lambda: 0, lambda: (memory,))
        cycle, memory = self.frozen_cycle(), 100
        clock.advance(2)
        self.assertIsNotNone(cycle())

    @pytest.mark.slow
    def test_long_full_garbage_collection_freezes_surviving_objects(self) -> None:
        before = [[number] for number in range(1000)]
        times = iter([0.0, 0.001, 1.0, 2.0, 3.0, 3.5])
        collector_stats = CollectorStats(lambda: next(times))
        tune_collector(collector_stats)
        self.assertGreaterEqual(gc.get_freeze_count(), len(before))
        frozen = gc.get_freeze_count()
        more = [[number] for number in range(1000)]
        gc.collect()
        self.assertLessEqual(gc.get_freeze_count(), frozen, "a short collection freezes nothing")
        gc.collect()
        self.assertGreaterEqual(gc.get_freeze_count(), frozen + len(more), "a long collection freezes survivors")
        self.assertEqual(
            (collector_stats.full, collector_stats.longest_full, collector_stats.longest_young), (2, 1.0, 0.0)
        )
        gc.collect(0)
        self.assertEqual(
            (collector_stats.full, collector_stats.longest_full, collector_stats.longest_young), (2, 1.0, 0.5)
        )


class RecoveringTests(SynchronousTestCase):
    def test_requests_get_503_during_recovery(self) -> None:
        """A 503 with Retry-After makes load balancers use another node, and makes clients retry."""
        for method in (b"GET", b"PUT", b"DELETE"):
            request: Any = DummyRequest([b"v1", b"keys", b"key"])
            request.method = method
            body = Recovering(ErrorResponses(None)).render(request)
            self.assertEqual(request.responseCode, 503)
            self.assertEqual(json.loads(body)["code"], "recovering")
            self.assertEqual(request.responseHeaders.getRawHeaders(b"content-length"), [b"%d" % len(body)])
            self.assertEqual(request.responseHeaders.getRawHeaders(b"retry-after"), [b"1"])

    def test_web_page_is_served_during_recovery(self) -> None:
        """The page can tell the operator that the node is still recovering."""
        request: Any = DummyRequest([b"ui", b"page.js"])
        request.method = b"GET"
        request.setETag = lambda _: None
        self.assertIn(b'from "./cluster.js"', Recovering(ErrorResponses(None)).render(request))
        root: Any = DummyRequest([b""])
        Recovering(ErrorResponses(None)).render(root)
        self.assertEqual(root.responseHeaders.getRawHeaders(b"location"), [b"ui/"])

    def test_health_check_succeeds_during_recovery(self) -> None:
        """If the health check failed, a supervisor would repeatedly kill a node whose recovery is slow."""
        request: Any = DummyRequest([b"health"])
        self.assertEqual(
            json.loads(Recovering(ErrorResponses(None)).render(request)),
            {"status": "recovering", "health": "false", "reason": "RECOVERING"},
        )
        self.assertEqual(request.responseCode, 200)
