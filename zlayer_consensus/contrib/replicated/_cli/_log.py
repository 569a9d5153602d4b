"""Shows the commands of a class, which the leader has evaluated. That does not need the class."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any

from ...._encoding.method_calls import method_in
from ...._seam import amount, open_reply, plain
from ....errors import CallFailed, restore_call_failed
from .._encoded_calls import OWN_PREFIX, without_types
from .._entry import MIGRATION_KINDS, VERDICT, Evaluated, EvaluatedKind, decode_calls, migrations_in


class EvaluatedEntries:
    """Formats the commands of one log, in their order.

    :param describe_data: returns a line for each change to the data, whose format depends on the kind of state.
    :param with_changes: whether to show changes. Those of a migration are shown at its last part.
    """

    def __init__(self, describe_data: Callable[[bytes], Iterable[str]], with_changes: bool) -> None:
        self._describe_data = describe_data
        self._with_changes = with_changes
        self._parts: list[bytes] = []

    def show(self, payload: bytes, with_data: bool) -> tuple[dict[str, Any], list[str]]:
        """Return the JSON fields of a payload, and its text: one line, then any for shared calls and changes.

        :param with_data: whether to show the call and its outcome.
        :raises Exception: if it cannot be decoded.
        """
        kind, _, call, outcome, changes = Evaluated.decode(payload)
        fields: dict[str, Any] = {"evaluated": EvaluatedKind(kind).name.lower(), "change_bytes": len(changes)}
        others: list[str] = []
        if call == VERDICT:
            fields["evaluated"] = "verdict"
            line = "PROBATION"
        elif kind in MIGRATION_KINDS:
            number = int.from_bytes(outcome)
            names = migrations_in(call)
            fields |= {"part": number + 1, "migrations": names.split(", ") if names else []}
            which = "last part" if kind == EvaluatedKind.LAST_PART else "part"
            line = f"MIGRATION {names}" if names else "RELEASE"
            line += "" if kind == EvaluatedKind.LAST_PART and not number else f", {which} {number + 1}"
            changes = self._join(number, changes, kind == EvaluatedKind.LAST_PART) if self._with_changes else b""
        elif kind == EvaluatedKind.CALLS:
            calls = decode_calls(call)
            line = f"{len(calls)} CALLS"
            if with_data:
                shown = [(session, sequence, *_call(each, outcome)) for session, sequence, each, outcome in calls]
                fields["calls"] = [
                    {"session": session, "sequence": sequence} | each for session, sequence, each, _ in shown
                ]
                others = [text for _, _, _, text in shown]
        else:
            line = "" if kind == EvaluatedKind.CALL else EvaluatedKind(kind).name
            if with_data:
                of_call, text = _call(call, outcome)
                fields = fields | of_call
                line = f"{line} {text}".lstrip()
        if self._with_changes:
            fields["changes"] = self._describe(changes) if changes else []
        return fields, [line, *others, *fields.get("changes", ())]

    def _join(self, number: int, changes: bytes, is_last: bool) -> bytes:
        """Keep a part; return the changes of all if it is the last one, and the others were shown before."""
        if number > len(self._parts):
            self._parts = []
            return b""
        self._parts[number:] = [changes]
        if not is_last:
            return b""
        whole = b"".join(self._parts)
        self._parts = []
        return whole

    def _describe(self, changes: bytes) -> list[str]:
        from .._records import describe_records, split_changes  # it is slow to import

        records, data = split_changes(changes)
        lines = list(self._describe_data(data)) if data else []
        return [*lines, *describe_records(records)]


def _call(call: bytes, outcome: bytes) -> tuple[dict[str, Any], str]:
    [(name, arguments)] = without_types(call).items()
    fields = {"payload": {"name": name, "arguments": plain(arguments)}}
    text = _own_text(name.removeprefix(OWN_PREFIX), arguments) if name.startswith(OWN_PREFIX) else ""
    text = text or f"{name}({', '.join(f'{key}={value!r}' for key, value in arguments.items())})"
    if not outcome:  # a repetition
        return fields, text
    data, refusal = open_reply(outcome)
    if refusal is None:
        result = without_types(data)
        return fields | {"result": plain(result)}, text if name.startswith(OWN_PREFIX) else f"{text} -> {result!r}"
    if isinstance(failed := restore_call_failed(refusal), CallFailed):
        failure = {"exception": failed.exception, "text": failed.text}
        return fields | {"failure": failure}, f"{text} FAILED with {failed.exception}: {failed.text}"
    refused = {"reason": refusal.reason, "message": refusal.message, "details": plain(refusal.details)}
    return fields | {"refusal": refused}, f"{text} REFUSED with {refusal.reason}: {refusal.message}"


def _own_text(name: str, arguments: dict[str, Any]) -> str:
    """Return the text for one of the toolkit's own commands; an empty string if a later version has written it."""
    from .._records import task_id  # it is slow to import

    match name, arguments:
        case "start_task", {"task": task, "key": key, "failures": failures}:
            return f"TASK {task} ({task_id(key)}), attempt {failures + 1}, starts"
        case "end_task", {"task": task, "key": key, "failures": failures, "returned": returned, "error": error}:
            if error:
                end = f"FAILED with {error}"
            elif returned:
                end = f"returned {method_in(returned)}"
            else:
                end = "ended"
            return f"TASK {task} ({task_id(key)}), attempt {failures + 1}, {end}"
        case "change_timer", {"client": client, "action": action, "id": timer}:
            return f"TIMERS by {client}: {action} {timer}"
        case "write_sql", {"client": client, "sql": sql}:
            return f"SQL by {client}: {sql}"
        case "drop_tasks", {"count": count}:
            return f"RESTORE drops {amount(count, 'task')}"
    return ""
