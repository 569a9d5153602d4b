"""The daemon's log observer: lines of text or of JSON, filtered by level.

twistd's own observer has no levels, and logs every factory that Twisted starts. This one is installed as the
application's observer, as Twisted documents for services. ``--logger`` and ``--syslog`` override it.
"""

from __future__ import annotations

import json
import math
import os
import re
import signal
import stat
import sys
from collections.abc import Mapping, MutableMapping
from datetime import UTC, datetime
from functools import partial
from io import FileIO
from typing import Any, Final

from twisted.logger import (
    FileLogObserver,
    FilteringLogObserver,
    ILogFilterPredicate,
    ILogObserver,
    LogEvent,
    LogLevel,
    LogLevelFilterPredicate,
    PredicateResult,
    formatEvent,
    formatEventAsClassicLogText,
)
from twisted.python.failure import Failure
from twisted.python.logfile import LogFile
from twisted.python.reflect import safe_str
from zope.interface import implementer

from ..._config.tables import LogConfig
from ..._util.text import safe_text
from ._exit import ignore_signal
from ._log_writer import BackgroundWriter

_LEGACY: Final = frozenset({"format", "isError", "message", "system", "time", "why"})
"""What ``twisted.python.log`` adds to its events. It repeats the text and the other fields."""
_ABOUT_A_PORT: Final = re.compile(r"\w+( \(TLS\))? starting on \S+|\(\w+ Port \S+ Closed\)")
"""What Twisted writes to ``twisted.python.log`` when it opens or closes a port."""


def level_filter(level: str) -> ILogFilterPredicate:
    """Return a filter for events of ``level`` and above. At "info", Twisted's own events need "warn".

    Those are about connections and factories, and only help when debugging. Events of ``twisted.python.log`` do not say
    where they come from, and may be the application's. So they pass, unless they are Twisted's lines about its ports.
    """
    least = LogLevel.levelWithName(level)
    by_level = LogLevelFilterPredicate(defaultLogLevel=least)
    if least is not LogLevel.info:
        return by_level
    by_level.setLogLevelForNamespace("twisted", LogLevel.warn)
    return _WithoutPorts(by_level)


@implementer(ILogFilterPredicate)
class _WithoutPorts:
    """Drops Twisted's lines about ports, which would follow the line that says why a node has stopped."""

    def __init__(self, others: ILogFilterPredicate) -> None:
        self._others = others

    def __call__(self, event: LogEvent) -> Any:  # a constant of PredicateResult, whose class has no types
        is_legacy = event.get("log_namespace") == "log_legacy"
        if is_legacy and _ABOUT_A_PORT.fullmatch(event.get("log_text", "")):
            return PredicateResult.no
        return self._others(event)


def as_text(event: LogEvent) -> str:
    """Return an event as a line of text, followed by its traceback if it has one."""
    return safe_text(formatEventAsClassicLogText(event) or "")


def as_json(event: LogEvent) -> str:
    """Return an event as one line with a JSON object.

    Its fields are those of the event that are numbers, booleans or null, and all others as text.
    """
    level = event.get("log_level")
    failure = event.get("log_failure")
    value = {
        "time": datetime.fromtimestamp(event["log_time"], UTC).isoformat(timespec="milliseconds"),
        "level": "info" if level is None else level.name,
        "namespace": event.get("log_namespace"),
        "message": safe_text(formatEvent(event)),
        "fields": {
            name: _plain(field) for name, field in event.items() if not name.startswith("log_") and name not in _LEGACY
        },
    }
    if isinstance(failure, Failure):
        value["traceback"] = safe_text(failure.getTraceback())
    return json.dumps(value, ensure_ascii=False, separators=(",", ":")) + "\n"


def _plain(value: object) -> object:
    """Return a value as it is if it is a number, a boolean or null in JSON, and otherwise as text."""
    if value is None or isinstance(value, bool | int):
        return value
    if isinstance(value, float) and math.isfinite(value):
        return value
    return safe_text(safe_str(value))


class _SharedLogFile(LogFile):
    """A log file that a tool such as logrotate may truncate, or move away and replace with an empty one.

    ``LogFile`` only creates and rotates the file. It would go on writing at its own offset after a truncation, which
    leaves zero bytes in front, so the lines are written through a descriptor that appends.
    """

    def __init__(self, name: str, directory: str) -> None:
        super().__init__(name, directory)
        self._appender = FileIO(self.path, "a")

    def write(self, data: str) -> None:
        """Append text, to a new file if this one is full."""
        if os.fstat(self._appender.fileno()).st_size >= self.rotateLength:
            self.rotate()
        self._appender.write(data.encode())

    def rotate(self) -> None:
        """Rotate the file. If somebody else has done that, only open the new one."""
        try:
            found = os.stat(self.path)
        except OSError:
            found = None

        if found is None:
            if not os.access(self.directory, os.W_OK):
                return
            self.reopen()
        elif not self._is_open(found):
            if not os.access(self.path, os.R_OK | os.W_OK):  # the old file is better than none
                return
            self.defaultMode = stat.S_IMODE(found.st_mode)  # or the new file would get the mode of the old one
            self.reopen()
        elif stat.S_ISREG(found.st_mode):  # a device, such as /dev/null, must not be renamed
            super().rotate()

        if not self._is_open(os.stat(self.path)):
            former = self._appender
            self._appender = FileIO(self.path, "a")
            former.close()

    def _is_open(self, found: os.stat_result) -> bool:
        return os.path.samestat(found, os.fstat(self._appender.fileno()))


def observer_for(twistd: Mapping[str, Any] | None, config: LogConfig, reactor: Any) -> ILogObserver | None:
    """Return the observer for twistd's options, or None if the options choose another.

    :param twistd: the options of ``twistd`` itself, or None if twistd does not run the service.
    :param reactor: its shutdown waits briefly for the last lines, because a signal then terminates the process.
    """
    if twistd is None or twistd.get("logger") or twistd.get("syslog"):
        return None
    name = twistd.get("logfile")
    if _to_stdout(twistd):
        return _observer(config, reactor, sys.stdout)
    if name == "-":
        # twistd reports this error itself.
        return None
    return _observer(config, reactor, _SharedLogFile.fromFullPath(name or "twistd.log"))


def set_up_twist(twist: MutableMapping[str, Any], config: LogConfig, reactor: Any) -> dict[str, Any]:
    """Install the observer through the options of ``twist``, which does not take one from the application.

    :return: the options of ``twistd`` that correspond to those of ``twist``.
    """
    twist["fileLogObserverFactory"] = partial(_observer, config, reactor)
    twist["logLevel"] = LogLevel.debug  # the observer filters
    return {
        "nodaemon": True,
        "logger": True,
        "logfile": "-" if twist["logFile"] is sys.stdout else twist["logFile"].name,
    }


def _observer(config: LogConfig, reactor: Any, file: Any) -> ILogObserver:
    show = as_json if config.format == "json" else as_text
    writer: Any = BackgroundWriter(file, show)
    reactor.addSystemEventTrigger("after", "shutdown", writer.drain)
    if isinstance(file, LogFile):
        _rotate_on_signal(reactor, writer, file)
    observer: ILogObserver = FilteringLogObserver(FileLogObserver(writer, show), [level_filter(config.level)])
    return observer


def _rotate_on_signal(reactor: Any, writer: BackgroundWriter, file: LogFile) -> None:
    """Rotate the log file on SIGUSR1, as twistd does with its own observer, unless the application uses that signal."""

    def on_signal(_number: int, _frame: object) -> None:
        # The signal may have interrupted code that holds the writer's lock.
        reactor.callFromThread(writer.call_between_lines, file.rotate)

    if signal.getsignal(signal.SIGUSR1) in (signal.SIG_DFL, ignore_signal):
        signal.signal(signal.SIGUSR1, on_signal)


def shows_on_stderr(twistd: Mapping[str, Any] | None) -> bool:
    """Return whether log and standard error go to the same place, so that a line need not be written to both."""
    if twistd is None or not _to_stdout(twistd):
        return False
    try:
        return os.path.sameopenfile(1, 2)
    except OSError:
        # Standard output or standard error is closed.
        return False


def _to_stdout(twistd: Mapping[str, Any]) -> bool:
    return bool(twistd.get("nodaemon")) and twistd.get("logfile") in (None, "", "-")
