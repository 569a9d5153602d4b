"""``zconsensus propose`` and ``query``: calls of an application, as JSON.

The commands do not have the application's types. They send plain values, whose encoding is that of the declared types.
"""

from __future__ import annotations

import datetime as dt
import json
import sys
from collections import Counter, deque
from collections.abc import Callable
from dataclasses import make_dataclass
from decimal import Decimal
from typing import Any, Final
from uuid import UUID

import click

from ..._encoding.raft_types import Query, declare_raft_types
from .._output import Output, plain
from ._remote import Remote, cluster_command

_TYPES: Final[dict[str, Callable[[Any], object]]] = {
    **{f"${kind.__name__}": kind for kind in (tuple, set, frozenset, dict, deque, Counter, Decimal, UUID)},
    **{f"${kind.__name__}": kind.fromisoformat for kind in (dt.date, dt.time, dt.datetime)},
    "$timedelta": lambda seconds: dt.timedelta(seconds=seconds),
    "$bytes": bytes.fromhex,
}
"""The types that JSON lacks. Such a value is written as an object with one of these keys."""


def _typed(found: dict[str, Any]) -> object:
    if len(found) == 1 and (name := next(iter(found))) in _TYPES:
        try:
            return _TYPES[name](found[name])
        except (ArithmeticError, AttributeError, TypeError, ValueError):
            raise ValueError(f"{name} cannot be made from {found[name]!r}") from None
    return found


def _json(_ctx: click.Context, _param: click.Parameter, text: str) -> Any:
    try:
        return json.loads(sys.stdin.buffer.read() if text == "-" else text, object_hook=_typed)
    except (ValueError, RecursionError) as error:
        raise click.BadParameter(f"it is not valid JSON: {error}") from None


def _show(out: Output, result: object) -> None:
    value = plain(result)
    out.put("result", {"result": value}, json.dumps(value))


@click.command("propose")
@click.argument("command", callback=_json)
@cluster_command
def propose_command(remote: Remote, out: Output, command: Any) -> None:
    """Propose a command of the cluster's application, and print its result. Both are JSON; - reads standard input.

    \b
      zconsensus propose '{"Hold": {"seat": "A1", "customer": "anna"}}'

    Exit codes: 0 applied, 2 clients may not send this, 14 the cluster does not respond or refuses.
    """
    types = declare_raft_types(client_commands=Any)
    _show(out, remote.ask_application(types, lambda client: client.propose(command)))


@click.command("query")
@click.argument("query", callback=_json)
@click.option("--stale", is_flag=True, help="Accept a member's state as it is, even without a leader.")
@cluster_command
def query_command(remote: Remote, out: Output, query: Any, stale: bool) -> None:
    """Send a query to the cluster's application, and print its result. Both are JSON; - reads standard input.

    \b
      zconsensus query '{"Customer": {"seat": "A1"}}'

    Exit codes: 0 printed, 2 clients may not send this, 14 the cluster does not respond or refuses.
    """
    try:
        [(name, fields)] = query.items()
        kind: Any = make_dataclass(name, [(field, Any) for field in fields], bases=(Query,))
        asked = kind(**fields)
    except (AttributeError, TypeError, ValueError):
        raise click.UsageError('a query is the name of its class, with its fields: {"NAME": {"FIELD": 1}}') from None
    types = declare_raft_types(client_queries=kind)
    _show(out, remote.ask_application(types, lambda client: client.query(asked, linearizable=not stale)))
