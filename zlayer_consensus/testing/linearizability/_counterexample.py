"""The explanation of why a history is not linearizable."""

from __future__ import annotations

import math
from collections.abc import Hashable
from typing import Any

import attrs

from ._model import Model, Operation


@attrs.frozen(kw_only=True)
class Counterexample:
    """A few operations that no order explains.

    :param key: their key.
    :param operations: the operations, in the order of their calls. An operation whose outcome is irrelevant is shown
        with an unknown one.
    :param total: the number of operations on this key.
    :param start: the preceding operation whose result shows the state; None if there is none before them.
    :param state: the state before them; None if it is irrelevant.
    :param order: the longest order of some of them that explains their results.
    :param stuck: the completed operations that cannot follow this order.
    :param reason: a contradiction that does not depend on the order; empty if there is none.
    """

    model: Model
    key: Hashable
    operations: tuple[Operation, ...]
    total: int
    start: Operation | None = None
    state: Any = None
    order: tuple[Operation, ...] = ()
    stuck: tuple[Operation, ...] = ()
    reason: str = ""

    @property
    def summary(self) -> str:
        """The verdict in one sentence."""
        if self.reason:
            return f"not linearizable: {self.reason}"
        count = len(self.operations)
        shown = "one operation" if count == 1 else f"{count} operations"
        where = "" if self.key is None else f"key {self.key!r}: "
        return f"not linearizable: {where}no order explains {shown} of {self.total}"

    def beginning(self) -> str:
        """Return a description of the state before the operations, or an empty string."""
        if self.state is None:
            return ""
        state = self.model.describe_state(self.state)
        if self.start is None:
            return f"at first: {state}"
        shown = f"{self.model.describe(self.start)}, process {self.start.process}"
        return (
            f"at first: {state} ({shown}, {format_time(self.start.call_time)} to {format_time(self.start.return_time)})"
        )

    def rows(self) -> list[tuple[Operation, int, bool]]:
        """Return the operations with their position in :attr:`order` (0: none), and whether they are stuck."""
        places = {id(each): place for place, each in enumerate(self.order, 1)}
        stuck = set(map(id, self.stuck))
        ordered = sorted(self.operations, key=lambda each: each.call_time)
        return [(each, places.get(id(each), 0), id(each) in stuck) for each in ordered]

    def text(self) -> str:
        """Return a table of the operations, numbered by their position in the longest order that explains results."""
        table = [("", "process", "called", "returned", "operation", "")]
        for each, place, stuck in self.rows():
            what = self.model.describe(each)
            if self.reason:
                what = f"{each.key!r}: {what}"
                remark = "(contradiction)"
            elif stuck:
                remark = "(cannot be placed)"
            else:
                remark = ""
            table.append(
                (
                    str(place or ""),
                    str(each.process),
                    format_time(each.call_time),
                    format_time(each.return_time),
                    what,
                    remark,
                )
            )
        widths = [max(len(row[column]) for row in table) for column in range(5)]
        lines = ["  ".join(cell.ljust(width) for cell, width in zip(row, [*widths, 0], strict=True)) for row in table]
        beginning = self.beginning()
        head = [self.summary, f"  {beginning}"] if beginning else [self.summary]
        return "\n".join([*head, *(f"  {line}".rstrip() for line in lines)])


def format_time(time: float) -> str:
    """Return a time as text, without the last digits, which only keep events apart."""
    return "never" if time == math.inf else f"{round(time, 9):g}"
