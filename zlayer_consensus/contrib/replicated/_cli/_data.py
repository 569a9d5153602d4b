"""``zconsensus replicated fields``, ``sql`` and ``timers``: a look at the data of a class, and corrections of it."""

from __future__ import annotations

import json
from typing import Any, Literal, NotRequired, TypedDict

import click
import msgspec

from ...._seam import (
    CommandFailed,
    Output,
    Remote,
    amount,
    cluster_command,
    duration,
    printable,
    read_standard_input,
    size,
)
from ....client import JsonClient
from ....errors import ExitCode

_DONE = {"cancel": "is cancelled", "run": "is due now", "reset": "counts as having run just now"}
_ITEMS_COMPARED = 32
"""So many items at the end of a page show whether it has moved. One is too few for a list with equal items."""


class _Field(TypedDict):
    name: str
    type: str
    items: int | None
    bytes: int


class _Fields(TypedDict):
    fields: list[_Field]


class _Item(TypedDict):
    key: str | None
    value: Any


class _Page(TypedDict):
    total: int | None
    items: list[_Item]


class _SqlResult(msgspec.Struct):
    columns: list[str]
    rows: list[list[int | float | str | dict[Literal["hex"], str] | None]]
    more: bool
    changed: int

    def __post_init__(self) -> None:
        if any(len(row) != len(self.columns) for row in self.rows):
            raise ValueError("a row does not have a value for each column")


class _ListedCall(TypedDict):
    id: str
    call: str
    due_seconds: float
    held: NotRequired[bool]
    failures: int
    error: str


class _Group(TypedDict):
    type: str
    method: str
    total: int
    calls: list[_ListedCall]


class _Listing(TypedDict):
    groups: list[_Group]


class _Changed(TypedDict):
    method: str


@click.command("fields")
@click.argument("name", required=False)
@click.argument("key", required=False)
@cluster_command
def fields_command(remote: Remote, out: Output, name: str | None, key: str | None) -> None:
    """List the fields of a class, or print a field or one of its items in JSON.

    A collection is printed with a line for each item: its key, a tab, and its value. For a list, KEY is a position.

    \b
      zconsensus replicated fields orders 7

    Exit codes: 0 done, 1 items may be missing because the collection has changed meanwhile, 14 the cluster does not
    respond, 19 there is no such field or item.
    """
    if name is None:
        rows = []
        for each in remote.ask(lambda client: client.get("/v1/fields", {}, _Fields))["fields"]:
            out.put("field", each)
            items = "" if each["items"] is None else f"{each['items']:,}"
            rows.append([printable(each["name"]), printable(each["type"]), items, size(each["bytes"])])
        out.table(("NAME", "TYPE", "ITEMS", "SIZE"), rows)
    elif not remote.ask(lambda client: _print_items(client, out, name, key)):
        message = f"items of {name} have changed while it was listed, so some may be missing or repeated; list it again"
        raise CommandFailed(message, ExitCode.HARMLESS)


async def _print_items(client: JsonClient, out: Output, name: str, key: str | None) -> bool:
    """Print the items page by page; return whether each page has begun where the one before had ended."""
    offset = 0
    last: list[_Item] = []
    is_whole = True
    while True:
        page = await client.get("/v1/fields", {"name": name, "key": key, "offset": offset}, _Page)
        if last and is_whole:
            options = {"name": name, "offset": offset - len(last), "limit": len(last)}
            is_whole = (await client.get("/v1/fields", options, _Page))["items"] == last
        for each in page["items"]:
            label = "" if key is not None or each["key"] is None else f"{printable(each['key'])}\t"
            out.put("item", each, label + _readable_json(each["value"]))
        offset += len(page["items"])
        last = page["items"][-_ITEMS_COMPARED:]
        if key is not None or not page["items"] or offset >= (page["total"] or 0):
            return is_whole


def _readable_json(value: object) -> str:
    """Return JSON with letters of any script as they are, unless it has characters that could control the terminal."""
    text = json.dumps(value, ensure_ascii=False)
    return text if text.isprintable() else json.dumps(value)


def _statements(ctx: click.Context, _param: click.Parameter, value: str) -> str:
    """Refuse a misspelt option. SQL that begins with a comment has a second line."""
    if value.startswith("--") and "\n" not in value:
        raise click.NoSuchOption(value, ctx=ctx)
    return value


@click.command("sql", context_settings={"ignore_unknown_options": True})
@click.argument("statements", metavar="SQL", callback=_statements)
@click.option("--write", is_flag=True, help="Run the statements as one command, which may change the data.")
@cluster_command
def sql_command(remote: Remote, out: Output, statements: str, write: bool) -> None:
    """Run SQL on the database of a ReplicatedDatabase, and print the rows. For SQL, - reads standard input.

    \b
      zconsensus replicated sql "SELECT * FROM orders WHERE id = 7"
      zconsensus replicated sql --write "UPDATE orders SET paid = 1 WHERE id = 7"

    Exit codes: 0 done, 14 the cluster does not respond, 19 the SQL was refused, and has changed nothing.
    """
    body = {"sql": read_standard_input() if statements == "-" else statements, "write": write}
    found = remote.ask(lambda client: client.post("/v1/sql", body, _SqlResult, is_repeatable=not write))
    out.put("sql_result", msgspec.structs.asdict(found))
    if found.columns:
        out.table([*map(printable, found.columns)], [[_cell(each, out) for each in row] for row in found.rows])
    if write:
        out.text(f"{amount(found.changed, 'row')} changed")
    if found.more:
        out.note(f"the result is cut after {amount(len(found.rows), 'row')}; select fewer rows, or shorter values")


def _cell(value: Any, out: Output) -> str:
    if value is None:
        return out.faint("NULL")
    return printable(f"x'{value.get('hex', '')}'" if isinstance(value, dict) else str(value))


@click.command("timers")
@click.option("--method", metavar="NAME", help="List only the calls of this method.")
@click.option("--failing", is_flag=True, help="List only calls that have failed.")
@click.option("--limit", type=click.IntRange(1, 200), help="How many calls of each method to list; by default 20.")
@click.option("--offset", type=click.IntRange(0), default=0, help="How many calls of each method to skip.")
@click.option("--cancel", metavar="ID", help="Remove a timer or a task.")
@click.option("--run", metavar="ID", help="Make a timer, a schedule or a task due now.")
@click.option("--reset", metavar="ID", help="Let a schedule start over, as if it had run just now.")
@cluster_command
def timers_command(
    remote: Remote, out: Output, method: str | None, failing: bool, limit: int | None, offset: int, **given: str | None
) -> None:
    """List the timers, schedules and tasks of a class, or change one of them.

    Exit codes: 0 done, 14 the cluster does not respond, 19 there is no such ID, or it cannot be changed in that way.
    """
    changes = [{"action": action, "id": name} for action, name in given.items() if name is not None]
    if len(changes) + bool(method or failing or limit or offset) > 1:
        raise click.UsageError("--cancel, --run and --reset exclude each other, and the options for the list")
    if changes:
        [change] = changes
        method = remote.ask(lambda client: client.post("/v1/timers", change, _Changed))["method"]
        fields = change | {"method": method}
        out.put("timer_changed", fields, printable(f"the call of {fields['method']} {_DONE[fields['action']]}"))
        return
    options = {"method": method, "failing": "yes" if failing else None, "limit": limit, "offset": offset}
    _show(remote.ask(lambda client: client.get("/v1/timers", options, _Listing))["groups"], offset, out)


def _show(groups: list[_Group], offset: int, out: Output) -> None:
    rows = []
    for group in groups:
        out.put("timers", group)
        for each in group["calls"]:
            due = f"in {duration(each['due_seconds'])}" if each["due_seconds"] > 0 else "now"
            due = "by --run" if each.get("held") else due
            cells = each["id"], group["type"], due, each["failures"], each["call"], each["error"]
            rows.append([printable(str(cell)) for cell in cells])
    if rows:
        out.table(("ID", "TYPE", "DUE", "FAILURES", "CALL", "LAST ERROR"), rows)
    else:
        out.text("none found")
    for group in groups:
        if (end := offset + len(group["calls"])) < group["total"]:
            name = group["method"]
            out.note(f"{name} has {group['total'] - end:,} more; see --method {name} --offset {end}")
