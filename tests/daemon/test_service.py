"""The options of ``twistd zconsensus``, its help, and how errors become exit codes; no reactor runs."""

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

from cryptography import x509
from klein import Klein
from twisted.internet.error import CannotListenError
from twisted.internet.task import Clock
from twisted.python.usage import UsageError
from twisted.trial.unittest import SynchronousTestCase
from twisted.web.test.requesthelper import DummyRequest

from tests.kits.pki import issue, write
from zlayer_consensus import errors
from zlayer_consensus._clock import install_monotonic_clock, monotonic_source
from zlayer_consensus.application import Application
from zlayer_consensus.daemon._application import application_named, application_resource
from zlayer_consensus.daemon._assembly import Recovering
from zlayer_consensus.daemon.api._errors import ErrorResponses
from zlayer_consensus.daemon.config._model import ConfigFileError
from zlayer_consensus.daemon.config._parser import load_config
from zlayer_consensus.daemon.process._exit import explain
from zlayer_consensus.daemon.process._gc import CollectorStats, collect_on_growth, collect_periodically, tune_collector
from zlayer_consensus.daemon.service import Options
from zlayer_consensus.node._background import BackgroundTasks
from zlayer_consensus.node._upgrades import ApplicationVersion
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
    def write(self, text: str = CONFIG, application: str = "kv") -> str:
        temporary = tempfile.TemporaryDirectory()
        self.addCleanup(temporary.cleanup)
        path = os.path.join(temporary.name, "node.toml")
        with open(path, "w", encoding="utf-8") as file:
            file.write(text.format(application=application) if "{application}" in text else text)
        return path

    def run_options(self, *arguments: str) -> tuple[int | None, str, str, Options]:
        """Parses a command line; returns exit code (None if it goes on), standard output and standard error."""
        options, out, err, code = Options(), io.StringIO(), io.StringIO(), None
        with contextlib.redirect_stdout(out), mock.patch.object(sys, "__stderr__", err):
            try:
                options.parseOptions(list(arguments))
            except SystemExit as leaving:
                code = leaving.code
        assert code is None or isinstance(code, int)
        return code, out.getvalue(), err.getvalue(), options

    def refused(self, *arguments: str) -> str:
        """Expects exit code 2 and one line, which it returns."""
        code, out, err, _ = self.run_options(*arguments)
        self.assertEqual((code, out), (2, ""))
        self.assertTrue(err.startswith("zconsensus: ") and err.endswith("\n") and err.count("\n") == 1, repr(err))
        return err

    def test_config(self) -> None:
        for option in ("--config", "-c"):
            code, out, err, options = self.run_options(option, self.write())
            self.assertEqual((code, out, err), (None, "", ""))
            self.assertEqual(options.settings.node_id, 1)
            self.assertTrue(os.path.isabs(options.settings.data_dir))

    def test_nothing_is_made(self) -> None:
        """Looking at a configuration leaves the disk as it was."""
        path = self.write()
        self.run_options("--config", path, "--check")
        self.assertEqual(os.listdir(os.path.dirname(path)), ["node.toml"])

    def test_check(self) -> None:
        path = self.write()
        code, out, err, _ = self.run_options("--config", path, "--check")
        self.assertEqual((code, err), (0, ""))
        self.assertIn(f"{path}: node 1", out)

    def test_check_tries_the_certificate(self) -> None:
        """A member calls the others with it, too."""
        path, root = self.write(), issue("root", None)
        server_only = issue("node-1", root, [x509.ExtendedKeyUsage([x509.OID_SERVER_AUTH])])
        files = write(Path(path).absolute().parent, [server_only], [root])
        with open(path, "a", encoding="utf-8") as file:
            file.write('\n[tls.peer]\ncertificate = "{}"\nkey = "{}"\nauthority = "{}"\n'.format(*files))
        self.assertIn("fails in a handshake: as a client (clientAuth)", self.refused("--config", path, "--check"))

    def test_check_loads_the_application(self) -> None:
        for application, problem in (
            ("no_such_module:App", 'node.application = "no_such_module:App": no_such_module cannot be imported'),
            ("os:App", "has no attribute App"),
            ("collections:OrderedDict", "must be a zlayer_consensus.Application, not a type"),
        ):
            self.assertIn(problem, self.refused("--config", self.write(application=application), "--check"))

    def test_missing_module_is_reported_with_the_search_path(self) -> None:
        self.patch(sys, "path", [*sys.path, "/srv/elsewhere"])
        line = self.refused("--config", self.write(application="no_such_module:app"), "--check")
        self.assertRegex(line, "Python has looked in .*/srv/elsewhere; .* PYTHONPATH")

    def test_check_compares_the_application_with_the_data_directory(self) -> None:
        module = self.own(
            "def release(request=str, name='seats', version=2):\n"
            "    return zc.Application(machine, types=zc.declare_raft_types(request), name=name, version=version)\n"
            "same, wider, older = release(), release(str | int, version=3), release(version=1)\n"
            "changed, other = release(int, version=3), release(name='shop')\n"
        )
        path = self.write(application=f"{module}:same")
        same = application_named(f"{module}:same", path)
        release = ApplicationVersion(same.name, same.version, None, same.types, same.make_machine())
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

    def test_check_refuses_an_initial_state_that_is_too_large(self) -> None:
        module = self.own("application = zc.Application([bytes(20 << 20)], lambda state, command: None)\n")
        line = self.refused("--config", self.write(application=f"{module}:application"), "--check")
        self.assertIn("must have room for the initial state", line)

    def own(self, text: str) -> str:
        """Return the name of a new module, which has a state machine and this."""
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

    def test_application_with_wrong_arguments(self) -> None:
        for arguments, problem in (
            ("machine, ressource=None", "unexpected keyword argument 'ressource'"),
            ("machine, types=types", "types must be a RaftTypes, from declare_raft_types, not <module 'types'"),
            ("machine, resource='/app'", "resource must be a function of the node, not '/app'"),
            ("machine()", "each node needs a state machine of its own: pass the class FunctionStateMachine"),
            ("{}", "an initial state needs an apply function"),
            ("dict", "cannot create its state machine (TypeError: dict does not provide IStateMachine"),
        ):
            module = self.own(f"application = zc.Application({arguments})\n")
            line = self.refused("--config", self.write(application=f"{module}:application"), "--check")
            self.assertIn(problem, line)

    def test_application_whose_resource_is_none(self) -> None:
        def klein(node: Any) -> Any:
            return Klein()

        def broken(node: Any) -> Any:
            raise KeyError("page")

        for pages, problem in (
            (klein, 'klein": must return a web resource, not a Klein: return its resource()'),
            (broken, "broken\": fails with KeyError: 'page'"),
        ):
            application: Application = Application({}, lambda state, command: None, resource=pages)
            error = self.assertRaises(ConfigFileError, application_resource, application, None, "node.toml")
            self.assertIn("node.toml: application.resource = ", str(error))
            self.assertIn(problem, str(error))
        self.assertEqual(len(self.flushLoggedErrors(KeyError)), 1)

    def test_wrong_usage(self) -> None:
        path = self.write(CONFIG.replace("id = 1\n", "id = 0\n"))
        for arguments, problem in (
            ((), "--config FILE"),
            (("--config", path), f"{path}: node.id = 0: must be an integer between"),
            (("--colour",), "--colour"),
            (("--config", self.write(), "more"), "unexpected argument more"),
        ):
            self.assertIn(problem, self.refused(*arguments))

    def test_sample(self) -> None:
        code, out, err, _ = self.run_options("--sample")
        self.assertEqual((code, err), (0, ""))
        self.assertEqual(self.run_options("--config", self.write(out))[0], None)

    def test_version_is_ours(self) -> None:
        code, out, _, _ = self.run_options("--version")
        self.assertEqual(code, 0)
        self.assertRegex(out, r"\Azlayer-consensus \d")

    def test_help(self) -> None:
        """It shows the options, an example that keeps its lines, and every exit code."""
        code, out, _, _ = self.run_options("--help")
        self.assertEqual(code, 0)
        for text in ("--config=", "--check", "--sample", "\n    curl http://127.0.0.1:8001/v1/kv/greeting\n"):
            self.assertIn(text, out)
        for exit_code in (2, 3, 4, 5, 6, 7, 8):
            self.assertRegex(out, rf"\n +{exit_code}   \w")
        self.assertLessEqual(max(map(len, out.splitlines())), 120)

    def test_usage_errors_stay_one_line(self) -> None:
        with self.assertRaises(UsageError):
            Options().parseArgs("more")


class ExitCodeTests(SynchronousTestCase):
    def test_codes(self) -> None:
        """Our own errors declare theirs (docs/errors.rst); others, and the cause of a stop, have one as well."""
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

    def test_one_line(self) -> None:
        for error in (ValueError("two\nlines"), errors.StorageCorrupt("f", 1, "a\nb"), errors.NodeStopped()):
            self.assertNotIn("\n", explain(error)[1])

    def test_says_what_to_do(self) -> None:
        self.assertIn("replace the member", explain(errors.IncarnationMismatch(1, "aa", "bb"))[1])
        self.assertIn("new id", explain(errors.NodeRemoved(1))[1])
        self.assertIn("never delete it", explain(errors.StorageCorrupt("f", 1, "x"))[1])
        self.assertIn("make room", explain(errors.StorageFull("write", "f", "ENOSPC"))[1])


class ClockTests(SynchronousTestCase):
    def test_source_does_not_follow_the_wall_clock(self) -> None:
        """H-14: nothing is scheduled by the time of day."""
        source = monotonic_source()
        with mock.patch.object(time, "time", return_value=0.0):
            first, second = source(), source()
        self.assertGreater(first, 0)
        self.assertGreaterEqual(second, first)

    def test_kernel_without_boot_time(self) -> None:
        with mock.patch.object(time, "clock_gettime", side_effect=OSError(22, "Invalid argument")):
            self.assertIs(monotonic_source(), time.monotonic)

    def test_reactor_continues_from_its_time_and_ignores_steps(self) -> None:
        """Calls that are scheduled already would otherwise come decades late."""
        clock, now = Clock(), [50.0]
        clock.advance(1000)
        with mock.patch("zlayer_consensus._clock.monotonic_source", return_value=lambda: now[0]):
            install_monotonic_clock(clock)
        clock.rightNow -= 600
        now[0] += 2
        self.assertEqual(clock.seconds(), 1002)


class CollectorTests(SynchronousTestCase):
    def setUp(self) -> None:
        thresholds, callbacks = gc.get_threshold(), list(gc.callbacks)
        self.addCleanup(gc.set_threshold, *thresholds)
        self.addCleanup(gc.callbacks.__setitem__, slice(None), callbacks)

    def test_no_collection_comes_upon_many_new_objects(self) -> None:
        recovered = [[number] for number in range(1_000_000)]
        seconds = count()  # so that each collection is a long one
        tune_collector(CollectorStats(lambda: next(seconds)))
        looked_at = [0, 0, 0]

        def note(phase: str, info: dict[str, int]) -> None:
            if phase == "start":
                oldest = info["generation"]
                objects = sum(len(gc.get_objects(generation)) for generation in range(oldest + 1))
                looked_at[oldest] = max(looked_at[oldest], objects)

        gc.callbacks.append(note)
        state = [[number] for number in range(500_000)]
        self.assertGreater(looked_at[2], 0, "of so many objects some are looked at by a full collection")
        self.assertLess(looked_at[1], 100_000)
        self.assertLess(looked_at[2], len(state) / 2, f"also after {len(recovered)} were frozen")

    def test_what_comes_and_goes_is_collected_too(self) -> None:
        """The collector counts new objects less freed ones: a history that is full would never let it begin."""
        seconds = count()  # so that each collection is a long one
        tune_collector(CollectorStats(lambda: next(seconds)))
        clock = Clock()
        collect_periodically(BackgroundTasks(clock, mock.Mock()).repeat, clock.seconds)  # the loop works all the time
        history = deque([number] for number in range(300_000))
        looked_at = []

        def note(phase: str, info: dict[str, int]) -> None:
            if phase == "start":
                looked_at.append(sum(len(gc.get_objects(each)) for each in range(info["generation"] + 1)))

        gc.callbacks.append(note)
        for number in range(200_000):
            history.popleft()
            history.append([number])
            if number % 1000 == 0:
                clock.advance(0.2)
        self.assertGreater(len(looked_at), 190)
        self.assertLess(max(looked_at[40:]), 50_000)

    def test_idle_process_collects_less_often(self) -> None:
        """Every round wakes the processor; as soon as there is work again, the rounds are as frequent as before."""
        clock = Clock()
        worked = 0.0
        collect_periodically(BackgroundTasks(clock, mock.Mock()).repeat, lambda: worked)
        rounds = 0

        def note(phase: str, _info: dict[str, int]) -> None:
            nonlocal rounds
            rounds += phase == "start"

        gc.disable()
        self.addCleanup(gc.enable)
        gc.callbacks.append(note)
        clock.pump([0.01] * 1000)
        self.assertLessEqual(rounds, 21)
        rounds = 0
        for _ in range(1000):
            worked += 0.005
            clock.advance(0.01)
        self.assertGreaterEqual(rounds, 48)

    def frozen_cycle(self) -> Callable[[], object]:
        """Return a weak reference to garbage that was frozen while it was in use."""
        cycle = Clock()
        cycle.callLater(1, lambda: None)
        gc.freeze()
        return weakref.ref(cycle)

    def test_frozen_cycles_are_collected_when_any_measure_of_memory_has_grown_by_half(self) -> None:
        clock, memory = Clock(), (100, 100)
        collect_on_growth(BackgroundTasks(clock, mock.Mock()).repeat, lambda: 0, lambda: memory)
        for too_little, enough in (((150, 150), (151, 100)), ((200, 150), (200, 151))):
            cycle, memory = self.frozen_cycle(), too_little
            clock.advance(2)
            gc.collect()
            self.assertIsNotNone(cycle())
            memory = enough
            clock.advance(2)
            self.assertIsNone(cycle())
            self.assertLess(len(gc.get_objects()), 1000, "the survivors are frozen again")

    def test_growth_that_comes_with_more_connections_does_not_count(self) -> None:
        clock, connections, memory = Clock(), 0, 100
        collect_on_growth(BackgroundTasks(clock, mock.Mock()).repeat, lambda: connections, lambda: (memory,))
        cycle = self.frozen_cycle()
        for connections in (1000, 12_000, 0, 12_000):
            memory = 100 + connections
            clock.pump([2, 2])
        self.assertIsNotNone(cycle())
        memory *= 2
        clock.advance(2)
        self.assertIsNone(cycle())

    def test_memory_that_was_unknown_has_not_grown(self) -> None:
        clock, memory = Clock(), 0
        collect_on_growth(BackgroundTasks(clock, mock.Mock()).repeat, lambda: 0, lambda: (memory,))
        cycle, memory = self.frozen_cycle(), 100
        clock.advance(2)
        self.assertIsNotNone(cycle())

    def test_long_full_collection_freezes_what_survives(self) -> None:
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
        self.assertGreaterEqual(gc.get_freeze_count(), frozen + len(more), "a long one freezes what survived it")
        self.assertEqual(
            (collector_stats.full, collector_stats.longest_full, collector_stats.longest_young), (2, 1.0, 0.0)
        )
        gc.collect(0)
        self.assertEqual(
            (collector_stats.full, collector_stats.longest_full, collector_stats.longest_young), (2, 1.0, 0.5)
        )


class RecoveringTests(SynchronousTestCase):
    def test_answers_503(self) -> None:
        """Whatever is asked, until the data is there: a balancer then looks elsewhere, a client tries again."""
        for method in (b"GET", b"PUT", b"DELETE"):
            request: Any = DummyRequest([b"v1", b"kv", b"key"])
            request.method = method
            body = Recovering(ErrorResponses(None)).render(request)
            self.assertEqual(request.responseCode, 503)
            self.assertEqual(json.loads(body)["code"], "recovering")
            self.assertEqual(request.responseHeaders.getRawHeaders(b"content-length"), [b"%d" % len(body)])
            self.assertEqual(request.responseHeaders.getRawHeaders(b"retry-after"), [b"1"])

    def test_the_web_page_is_there(self) -> None:
        """Only people ask for it, and it tells them to wait."""
        request: Any = DummyRequest([b"ui", b"page.js"])
        request.method = b"GET"
        request.setETag = lambda _: None
        self.assertIn(b'from "./cluster.js"', Recovering(ErrorResponses(None)).render(request))
        root: Any = DummyRequest([b""])
        Recovering(ErrorResponses(None)).render(root)
        self.assertEqual(root.responseHeaders.getRawHeaders(b"location"), [b"ui/"])

    def test_it_lives(self) -> None:
        """A supervisor that asks for life would else kill a node whose recovery takes long, again and again."""
        request: Any = DummyRequest([b"health"])
        self.assertEqual(
            json.loads(Recovering(ErrorResponses(None)).render(request)),
            {"status": "recovering", "health": "false", "reason": "RECOVERING"},
        )
        self.assertEqual(request.responseCode, 200)
