"""The table of pending tasks in ``zconsensus status`` and ``doctor``."""

from __future__ import annotations

from collections.abc import Sequence

import msgspec

from .._output import Output, duration, printable
from ._survey import Response


def show_tasks(responses: Sequence[Response], out: Output) -> None:
    """Print the tasks by method, if there are any. Only a leader that has responded itself can tell which run."""
    statuses = [each.status for each in responses if each.status is not None]
    status = max(statuses, key=lambda each: (each.term, each.role == "leader", each.last_applied), default=None)
    if status is None or not status.tasks:
        return
    rows = []
    for method, each in sorted(status.tasks.items()):
        running = each.running if status.role == "leader" else None
        out.put("tasks", {"method": method, **msgspec.structs.asdict(each), "running": running})
        counts = ["?" if count is None else f"{count:,}" for count in (each.waiting, running, each.failing)]
        error = ": ".join(filter(None, (each.exception, each.text)))
        rows.append([printable(method), *counts, duration(each.oldest_seconds), printable(error)])
    out.table(("TASK", "WAITING", "RUNNING", "FAILING", "OLDEST", "LAST ERROR"), rows)
