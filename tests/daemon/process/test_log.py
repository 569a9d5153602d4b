"""Tests for the daemon's log filter and its JSON log format."""

from __future__ import annotations

import json
import math
import os
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from twisted.logger import Logger, LogLevel, LogPublisher, PredicateResult
from twisted.python import log as legacy
from twisted.python.failure import Failure
from twisted.trial.unittest import SynchronousTestCase

from zlayer_consensus.daemon._process._failure import explain
from zlayer_consensus.daemon._process._log import _SharedLogFile, as_json, as_text, level_filter


class LogLevelTests(SynchronousTestCase):
    def passes(self, level: str, event_level: LogLevel, namespace: str) -> bool:
        event: dict[str, Any] = {"log_level": event_level, "log_namespace": namespace}
        return level_filter(level)(event) is not PredicateResult.no

    def test_events_below_the_level_are_dropped(self) -> None:
        self.assertTrue(self.passes("warn", LogLevel.error, "zlayer_consensus.node"))
        self.assertFalse(self.passes("warn", LogLevel.info, "zlayer_consensus.node"))

    def test_info_events_of_twisted_are_dropped_except_when_debugging(self) -> None:
        """Twisted's messages about sockets and factories are noise, but its warnings are not."""
        self.assertFalse(self.passes("info", LogLevel.info, "twisted.web.server"))
        self.assertTrue(self.passes("info", LogLevel.warn, "twisted.web.server"))
        self.assertTrue(self.passes("debug", LogLevel.debug, "twisted.web.server"))

    def test_info_events_of_the_application_are_kept(self) -> None:
        self.assertTrue(self.passes("info", LogLevel.info, Logger("shop.app").namespace))

    def test_messages_of_the_legacy_log_are_kept(self) -> None:
        events: list[Any] = []
        observer: Any = events.append
        legacy.LogPublisher(publishPublisher=LogPublisher(observer)).msg("an order has arrived")
        self.assertIsNot(level_filter("info")(events[0]), PredicateResult.no)
        self.assertIs(level_filter("warn")(events[0]), PredicateResult.no)

    def test_lines_of_twisted_about_its_ports_are_kept_only_for_debugging(self) -> None:
        events: list[Any] = []
        observer: Any = events.append
        for text in ("Site starting on 8001", "Site (TLS) starting on 8001", "(TCP Port 8001 Closed)"):
            legacy.LogPublisher(publishPublisher=LogPublisher(observer)).msg(text)
            self.assertIs(level_filter("info")(events[-1]), PredicateResult.no)
            self.assertIsNot(level_filter("debug")(events[-1]), PredicateResult.no)


class HostileTextTests(SynchronousTestCase):
    """An exception often repeats what a client has sent."""

    def test_texts_are_printable_and_bounded_and_keep_their_start_and_end(self) -> None:
        for text in ("\x1b[2J\x9b" + "a" * 150_000 + "end", "\x1b[2J\r" + "a\n" * 75_000 + "end"):
            event = {"log_time": 0, "log_format": "{text}", "text": text, "log_failure": Failure(ValueError(text))}
            fields = json.loads(as_json(event))
            lines = [as_text(event), fields["message"], fields["traceback"], fields["fields"]["text"]]
            for shown in (*lines, explain(ValueError(text))[1]):
                self.assertLess(len(shown), 21_000)
                self.assertRegex(shown, r"(?s)\A[ -~\n\t]*\?\[2J[ -~\n\t]*end\s*\Z")


class JsonFormatTests(SynchronousTestCase):
    def line(self, **event: Any) -> dict[str, Any]:
        line = as_json({"log_time": 1800000000.25, "log_namespace": "shop", "log_level": LogLevel.warn, **event})
        self.assertEqual(line.count("\n"), 1)
        self.assertTrue(line.endswith("}\n"))
        value: dict[str, Any] = json.loads(line)
        return value

    def test_event_has_a_formatted_message_and_separate_fields(self) -> None:
        """People read the message, and programs read the fields."""
        found = self.line(
            log_format="node {node} at\n{address}: {free}", node=3, address="ü", free=0.5, log_source=self
        )
        self.assertEqual(
            found,
            {
                "time": "2027-01-15T08:00:00.250+00:00",
                "level": "warn",
                "namespace": "shop",
                "message": "node 3 at\nü: 0.5",
                "fields": {"node": 3, "address": "ü", "free": 0.5},
            },
        )

    def test_values_that_json_cannot_represent_become_strings(self) -> None:
        class Odd:
            def __str__(self) -> str:
                raise ValueError("no text")

        found = self.line(log_format="", data=b"ab", wait=math.inf, error=KeyError("k"), odd=Odd(), broken="\udc80")
        fields = found["fields"]
        self.assertEqual((fields["data"], fields["wait"], fields["error"]), ("ab", "inf", "'k'"))
        self.assertIn("Odd", fields["odd"])
        self.assertEqual(fields["broken"], "?")

    def test_failure_adds_a_traceback_field(self) -> None:
        found = self.line(log_format="it failed", log_failure=Failure(ValueError("wrong")))
        self.assertEqual(found["message"], "it failed")
        self.assertIn("ValueError: wrong", found["traceback"])

    def test_legacy_log_events_have_no_duplicate_fields(self) -> None:
        """Many libraries use Twisted's legacy logging, which repeats each value under another name."""
        lines: list[str] = []
        observer: Any = lambda event: lines.append(as_json(event))  # noqa: E731
        publisher = legacy.LogPublisher(publishPublisher=LogPublisher(observer))
        publisher.msg("listening", port=80)
        found = json.loads(lines[0])
        self.assertEqual((found["message"], found["fields"]), ("listening", {"port": 80}))


class LogFileTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.directory = Path(self.enterContext(TemporaryDirectory()))
        self.path = self.directory / "node.log"
        self.file = _SharedLogFile.fromFullPath(self.path)
        self.addCleanup(self.file.close)
        self.addCleanup(lambda: self.file._appender.close())

    def contents(self) -> dict[str, str]:
        return {each.name: each.read_text() for each in self.directory.iterdir()}

    def test_truncated_file_begins_with_the_next_line(self) -> None:
        self.file.write("first\n")
        os.truncate(self.path, 0)  # as logrotate's copytruncate does
        self.file.write("second\n")
        self.assertEqual(self.contents(), {"node.log": "second\n"})

    def test_file_that_is_truncated_after_a_rotation_begins_with_the_next_line(self) -> None:
        self.file.write("first\n")
        self.file.rotate()
        self.file.write("second\n")
        os.truncate(self.path, 0)
        self.file.write("third\n")
        self.assertEqual(self.contents(), {"node.log.1": "first\n", "node.log": "third\n"})

    def test_full_file_is_rotated(self) -> None:
        full = "x" * self.file.rotateLength
        self.file.write(full)
        self.file.write("next\n")
        self.assertEqual(self.contents(), {"node.log.1": full, "node.log": "next\n"})

    def test_full_file_is_not_rotated_once_it_has_been_truncated(self) -> None:
        self.file.write("x" * self.file.rotateLength)
        os.truncate(self.path, 0)
        self.file.write("next\n")
        self.assertEqual(self.contents(), {"node.log": "next\n"})
