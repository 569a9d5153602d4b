"""The lines of ``zconsensus log replay``: the outcome of each command and timer, and each rise of the version."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from ..._encoding.json_commands import JsonCommands, NoJson
from ..._encoding.refusals import parts_of
from ..._util.progress import Progress
from ...errors import ApplyFailed, DomainError
from ...raft import Entry, EntryKind
from .._output import Output, at_time, printable
from .._plain import plain
from ._dump import entry_fields
from ._payload import Payloads, cut, kind_name
from ._state import safe_repr

if TYPE_CHECKING:  # importing it would slow every other command down
    from ...node import Application, OfflineReplica


class OutcomeLines:
    """Applies entries, and prints their lines.

    :param only: the names of the commands that get a line; empty for all lines.
    """

    def __init__(
        self,
        application: Application,
        payloads: Payloads,
        only: frozenset[str],
        commit_index: int,
        out: Output,
        progress: Progress,
    ) -> None:
        self._application = application
        self._json_commands = JsonCommands(application.types)
        self._only = only
        self._payloads = payloads
        self._commit_index = commit_index
        self._out = out
        self._progress = progress

    def apply(self, replica: OfflineReplica, entry: Entry, *, is_shown: bool) -> None:
        """Apply an entry, and print its outcome if it is to be shown, or fails."""
        caller = replica.caller_of(entry)
        version = replica.version
        try:
            replayed = replica.apply(entry)
        except ApplyFailed:
            self._print(entry, caller, "failed", None)
            raise

        if not is_shown or not self._is_selected(entry):
            return
        if replayed is not None:
            self._print(entry, caller, *replayed)
        elif replica.version > version and entry.index > 1:  # the first entry only sets the version
            self._print_rise(entry, version, replica.version)

    def _is_selected(self, entry: Entry) -> bool:
        if not self._only:
            return True
        return entry.kind == EntryKind.COMMAND and self._name_of(entry) in self._only

    def _name_of(self, entry: Entry) -> str | None:
        """Return the name of a command's class, or that of a plain ``{NAME: ARGUMENTS}``; None if it has none."""
        try:
            command = self._payloads.command(entry)
        except Exception:  # its line shows the error
            return None
        if type(command) in self._application.types.command_classes:
            return type(command).__name__
        if type(command) is dict and len(command) == 1:
            [name] = command
            return name if type(name) is str else None
        return None

    def _print_rise(self, entry: Entry, old: int, new: int) -> None:
        self._progress.stop()
        is_migrated = _migrates(self._application, old, new)
        fields = {
            "index": entry.index,
            "term": entry.term,
            "time_ms": entry.time_ms,
            "old": old,
            "new": new,
            "migrated": is_migrated,
        }
        what = "MIGRATION" if is_migrated else "RISE"
        self._out.put("version", fields, f"{_start_of_line(entry)}{what} from version {old} to version {new}")

    def _print(self, entry: Entry, caller: str, outcome: str, value: Any) -> None:
        """Print an outcome. The command is decoded again, since apply may have changed its copy."""
        self._progress.stop()  # from here on the lines show the progress, and a bar would disturb a pager
        if self._out.as_json:
            self._out.put("outcome", self._fields(entry, caller, outcome, value))
        else:
            self._out.text(self._line(entry, caller, outcome, value))

    def _fields(self, entry: Entry, caller: str, outcome: str, value: Any) -> dict[str, Any]:
        fields, _ = entry_fields(entry, self._payloads)
        fields |= {"committed": entry.index <= self._commit_index, "caller": caller or None, "outcome": outcome}
        if entry.kind == EntryKind.COMMAND:
            fields |= {"name": self._name_of(entry), **self._body_fields(entry)}

        if outcome == "applied":
            fields["result"] = _as_json(value)
        elif isinstance(value, DomainError):
            sent = DomainError(*parts_of(value))
            fields["refusal"] = {"reason": sent.reason, "message": sent.message, "details": _as_json(sent.details)}
        elif value is not None:
            fields["error"] = value.code
        return fields

    def _body_fields(self, entry: Entry) -> dict[str, Any]:
        try:
            command = self._payloads.command(entry)
        except Exception:  # payload_error has the reason
            return {"no_body": "it cannot be decoded"}
        try:
            return {"body": self._json_commands.body_of(command)}
        except NoJson as error:
            return {"no_body": str(error)}

    def _line(self, entry: Entry, caller: str, outcome: str, value: Any) -> str:
        if outcome == "applied":
            text = safe_repr(value)
        elif isinstance(value, DomainError):
            reason, message, _ = parts_of(value)
            text = f"{outcome}, {reason}: {message}"
        elif value is not None:
            text = f"{outcome}, {value}"
        else:
            text = outcome

        if entry.kind == EntryKind.COMMAND:
            _, what = self._payloads.show(entry)
        else:
            what = kind_name(entry).upper()
        by = f" by {printable(caller)}" if caller else ""
        return f"{_start_of_line(entry)}{what}{by} -> {cut(text)}"


def _start_of_line(entry: Entry) -> str:
    return f"{entry.index:<9} {at_time(entry.time_ms)}  "


def _migrates(application: Application, old: int, new: int) -> bool:
    """Return whether a rise between two versions runs the ``migrate`` of an application, or of a previous one."""
    if application.previous is None:
        return False
    return old < application.first_version <= new or _migrates(application.previous, old, new)


def _as_json(value: object) -> Any:
    """Return a value as JSON. Nothing has checked it: a node converts a result only for its caller."""
    try:
        return plain(value)
    except Exception:  # it may contain itself, and its class may raise anything
        return {"repr": safe_repr(value)}
