"""``zconsensus replicated fields``, ``sql`` and ``timers``, and what other commands show of tasks, at a real node."""

from __future__ import annotations

import json
import re
import time
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner, Result

import zlayer_consensus as zc
from tests.contrib.kits.applications.depot import HOSTILE, Depot
from tests.contrib.kits.applications.mailer import ATTEMPTS, Bare, Mailer
from tests.kits.real_nodes.served_node import served
from tests.kits.system import free_ports
from zlayer_consensus.cli import program
from zlayer_consensus.client import JsonClient
from zlayer_consensus.contrib import kv, replicated
from zlayer_consensus.contrib.replicated.sqlite._writer import Writer

from ._releases import NO_SNAPSHOT_AT_STOP, Seats


def run(*arguments: object, code: int = 0, address: str = "", stdin: bytes = b"") -> Result:
    found = CliRunner().invoke(program, [*map(str, arguments)], stdin, env={"ZCONSENSUS_ENDPOINTS": address or None})
    assert found.exit_code == code, found.output
    return found


class Operator:
    """Runs commands for one node."""

    def __init__(self, address: str) -> None:
        self._address = address

    def __call__(self, *arguments: object, code: int = 0, stdin: bytes = b"") -> Result:
        return run(*arguments, code=code, address=self._address, stdin=stdin)

    def objects(self, *arguments: object) -> list[Any]:
        return [json.loads(line) for line in self(*arguments, "--json").stdout.splitlines()]

    def notes(self) -> list[Any]:
        return [
            body for (body,) in self.objects("replicated", "sql", "SELECT body FROM notes ORDER BY body")[0]["rows"]
        ]

    def calls(self, *options: object) -> list[Any]:
        return [each for group in self.objects("replicated", "timers", *options) for each in group["calls"]]


@contextmanager
def operating(kind: Any, directory: Path | None = None, peer: str = "", **options: Any) -> Iterator[Operator]:
    with served(zc.Application(kind) if isinstance(kind, type) else kind, directory, peer, **options) as address:
        operator = Operator(address)
        operator("status", "--wait", "--timeout", 60, "--only-endpoints")
        yield operator


@pytest.fixture
def operator() -> Iterator[Operator]:
    with operating(Mailer) as made:
        yield made


def wait_until(condition: Callable[[], object]) -> None:
    end = time.monotonic() + 60
    while not condition():
        assert time.monotonic() < end
        time.sleep(0.05)


@pytest.fixture
def depot() -> Iterator[Operator]:
    with operating(Depot) as made:
        yield made


@pytest.mark.slow
def test_fields_are_listed_with_their_types_and_sizes(depot: Operator) -> None:
    depot("propose", "take", '{"parcel": {"address": "here"}, "count": 3}')
    listed = {each.pop("name"): each for each in depot.objects("replicated", "fields")}
    assert listed["parcels"] == {"kind": "field", "type": "dict[int, Parcel]", "items": 3, "bytes": 3 * (14 + 8)}
    assert re.search(r"^last +Parcel \| None +14 bytes$", depot("replicated", "fields").stdout, re.MULTILINE)


def test_size_of_one_byte_is_in_the_singular(depot: Operator) -> None:
    assert re.search(r"^last +Parcel \| None +1 byte$", depot("replicated", "fields").stdout, re.MULTILINE)


@pytest.mark.slow
def test_field_or_item_is_printed_in_json_and_found_by_the_key_that_is_printed(depot: Operator) -> None:
    depot("propose", "take", '{"parcel": {"address": "Köln"}, "count": 2}')
    parcel = '{"address": "Köln", "price": "1.10", "size": "s"}'
    assert (
        depot("replicated", "fields", "last").stdout
        == depot("replicated", "fields", "parcels", 1).stdout
        == f"{parcel}\n"
    )
    assert depot("replicated", "fields", "parcels").stdout == f"0\t{parcel}\n1\t{parcel}\n"
    assert "\x1b" not in depot("replicated", "fields", "addresses").stdout
    for name, expected in {
        "addresses": {HOSTILE: 2**70 + 1, "Köln": 1, "": 0},
        "days": {"2027-01-02": "/w=="},
        "queue": {"0": 0, "1": -1},
        "shelves": {'{"load": "Infinity", "row": 1}': {"load": "Infinity", "row": 1}},
    }.items():
        assert {each["key"]: each["value"] for each in depot.objects("replicated", "fields", name)} == expected
        assert {key: json.loads(depot("replicated", "fields", name, key).stdout) for key in expected} == expected


@pytest.mark.slow
def test_unknown_field_or_key_is_named(depot: Operator) -> None:
    assert "the fields are: addresses, days" in depot("replicated", "fields", "nothing", code=19).stderr
    for name, key in (("parcels", 7), ("queue", 0), ("queue", "x"), ("queue", "9" * 5000)):
        assert f"{name} has no item" in depot("replicated", "fields", name, key, code=19).stderr
    assert "has no keys" in depot("replicated", "fields", "last", 1, code=19).stderr
    assert "parcels: 'x' is not a valid key" in depot("replicated", "fields", "parcels", "x", code=2).stderr


@pytest.mark.slow
def test_collection_of_several_pages_is_printed_completely(depot: Operator) -> None:
    depot("propose", "take", json.dumps({"parcel": {"address": "x" * 100_000}, "count": 4}))
    depot("propose", "take", json.dumps({"parcel": {"address": "y"}, "count": 1100}))
    for name in ("parcels", "queue"):
        assert [each["key"] for each in depot.objects("replicated", "fields", name)] == [
            str(each) for each in range(1104)
        ]


@dataclass
class Belt(replicated.Replicated):
    """Each field has two pages."""

    items: dict[int, int] = field(default_factory=lambda: dict.fromkeys(range(1001), 0))
    queue: deque[int] = field(default_factory=lambda: deque(range(1001)))

    @replicated.command
    def move(self, removed: int, added: int) -> None:
        for number in range(removed):
            del self.items[number]
            self.queue.popleft()
        for number in range(1001, 1001 + added):
            self.items[number] = 0
            self.queue.append(number)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["items", "queue"])
@pytest.mark.parametrize(("removed", "added", "code"), [(1, 1, 1), (1, 0, 1), (0, 1, 0)])
def test_listing_fails_if_items_have_moved_between_two_pages(
    name: str, removed: int, added: int, code: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    get = JsonClient.get

    async def get_and_move_once(client: JsonClient, *arguments: Any) -> Any:
        monkeypatch.setattr(JsonClient, "get", get)
        page = await get(client, *arguments)
        await client.call(json.dumps({"move": {"removed": removed, "added": added}}).encode(), is_query=False)
        return page

    with operating(Belt) as operator:
        monkeypatch.setattr(JsonClient, "get", get_and_move_once)
        found = operator("replicated", "fields", name, code=code)
    assert ("some may be missing" in found.stderr) == bool(code)
    assert len(found.stdout.splitlines()) == 1001 - removed + added


@pytest.mark.slow
def test_sql_on_standard_input_is_utf_8_with_or_without_a_byte_order_mark(operator: Operator) -> None:
    insert = "INSERT INTO notes VALUES ('Zoë');\r\n"
    refused = operator("replicated", "sql", "--write", "-", stdin=insert.encode("cp1252"), code=2)
    assert "standard input is not UTF-8" in refused.stderr
    operator("replicated", "sql", "--write", "-", stdin=insert.encode("utf-8-sig"))
    assert operator.notes() == ["Zoë"]


@pytest.mark.slow
def test_rows_are_printed_as_json_or_as_a_table_that_cannot_control_the_terminal(operator: Operator) -> None:
    insert = "INSERT INTO notes VALUES (NULL), (9e999); INSERT INTO notes VALUES (char(27) || '[2J'), (x'ff');"
    assert operator("replicated", "sql", "--write", insert).stdout == "4 rows changed\n"
    assert operator.notes() == [None, "inf", "\x1b[2J", {"hex": "ff"}]
    table = operator("replicated", "sql", 'SELECT body AS "\x1b" FROM notes ORDER BY 1').stdout
    assert table.splitlines() == ["\\x1b", "NULL", "inf", "\\x1b[2J", "x'ff'"]


@pytest.mark.slow
def test_sql_may_begin_with_a_comment_but_a_misspelt_option_is_refused(operator: Operator) -> None:
    assert operator("replicated", "sql", "-- a=b\nINSERT INTO notes VALUES (1)", "--write").stdout == "1 row changed\n"
    assert operator.objects("replicated", "sql", "--all\nSELECT count(*) FROM notes")[0]["rows"] == [[1]]
    assert "--wirte" in operator("replicated", "sql", "--wirte", "DELETE FROM notes", code=2).stderr


@pytest.mark.slow
def test_text_that_is_not_utf_8_is_shown_with_escapes(operator: Operator) -> None:
    operator(
        "replicated",
        "sql",
        "--write",
        "INSERT INTO notes VALUES ('é'), (CAST(x'61ff' AS TEXT)), (x'ff'), (1.5), (NULL)",
    )
    for options in ([], ["--write"]):
        [found] = operator.objects("replicated", "sql", "SELECT body FROM notes ORDER BY rowid DESC -- all", *options)
        assert (found["columns"], found["rows"]) == (["body"], [[None], [1.5], [{"hex": "ff"}], ["a\\xff"], ["é"]])
    assert "AS BLOB" in operator("replicated", "sql", "--write", "DELETE FROM notes RETURNING body", code=19).stderr
    assert len(operator.notes()) == 5


@pytest.mark.slow
def test_endless_or_large_result_is_cut_with_a_note(operator: Operator) -> None:
    endless = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n) SELECT {} FROM n"
    for column, rows in (("i", "10,000 rows"), ("zeroblob(200000)", "2 rows")):
        assert f"cut after {rows}" in operator("replicated", "sql", endless.format(column)).stderr


@pytest.mark.slow
def test_refused_sql_changes_nothing_and_is_no_problem_of_the_application(operator: Operator) -> None:
    for arguments, text in (
        (["INSERT INTO notes VALUES (1)"], "use --write"),
        (["SELECT 1; SELECT 2"], "expected one statement"),
        (["SELECT nothing_here FROM notes"], "no such column"),
        (["--write", "INSERT INTO notes VALUES (1); INSERT INTO notes VALUES (1)"], "statement 2: UNIQUE"),
        (["--write", "INSERT INTO notes VALUES (1); COMMIT"], "handles transactions"),
    ):
        assert text in operator("replicated", "sql", *arguments, code=19).stderr
    assert operator.notes() == []
    assert "calls_fail" not in operator("status", "--json").stdout


@pytest.mark.slow
def test_sql_cannot_change_the_table_of_the_toolkit(operator: Operator) -> None:
    for sql in (
        "DELETE FROM zconsensus_records",
        "DROP TABLE ZCONSENSUS_RECORDS",
        "ALTER TABLE zconsensus_records RENAME TO mine",
        "ALTER TABLE zconsensus_records ADD COLUMN more",
        "CREATE UNIQUE INDEX mine ON zconsensus_records ((1)) WHERE 0",
        "CREATE TRIGGER mine BEFORE INSERT ON zconsensus_records BEGIN SELECT RAISE(ABORT, 'no'); END",
    ):
        assert "zconsensus_records is not allowed" in operator("replicated", "sql", "--write", sql, code=19).stderr, sql


@pytest.mark.slow
def test_application_of_another_kind_is_named_in_the_error() -> None:
    with operating(Seats) as operator:
        assert "Seats has no SQL database" in operator("replicated", "sql", "SELECT 1", code=2).stderr
        assert operator("replicated", "timers").stdout == "none found\n"
    with operating(Mailer) as operator:
        assert "Mailer has no fields: use zconsensus replicated sql" in operator("replicated", "fields", code=2).stderr
    with operating(kv.APPLICATION) as operator:
        assert "not a subclass of Replicated" in operator("replicated", "fields", code=2).stderr
        assert "not a subclass of Replicated" in operator("replicated", "timers", code=2).stderr


@pytest.mark.slow
def test_timers_are_listed_in_pages_and_can_be_cancelled_and_run(operator: Operator) -> None:
    operator("propose", "remind", json.dumps({"bodies": ["x" * 2000, *"abcdefghijklmnopqrstuvwx"]}))
    assert "_note has 5 more; see --method _note --offset 20" in operator("replicated", "timers").stderr
    calls = operator.calls("--method", "_note") + operator.calls("--method", "_note", "--offset", 20)
    ids = {each["call"]: each["id"] for each in calls}
    assert (len(ids), "_note(<2,016 bytes>)" in ids) == (25, True)
    operator("replicated", "timers", "--cancel", ids["_note(body='a')"])
    operator("replicated", "timers", "--run", ids["_note(body='b')"])
    wait_until(operator.notes)
    assert (operator.notes(), len(operator.calls("--method", "_note", "--limit", 99))) == (["b"], 23)
    assert (
        "no timer, schedule or task has the id"
        in operator("replicated", "timers", "--run", ids["_note(body='a')"], code=19).stderr
    )
    assert "only a schedule" in operator("replicated", "timers", "--reset", ids["_note(body='c')"], code=19).stderr


@pytest.mark.slow
def test_schedule_can_be_run_and_reset_but_not_cancelled(operator: Operator) -> None:
    operator("replicated", "timers", "--cancel", "_daily", code=19)
    operator("replicated", "timers", "--run", "_daily")
    wait_until(lambda: operator.notes() == ["daily"])
    operator("replicated", "timers", "--reset", "_daily")
    assert [(each["id"], each["failures"], each["due_seconds"] > 0) for each in operator.calls()] == [
        ("_daily", 0, True)
    ]


@pytest.mark.slow
def test_task_with_an_invalid_result_is_listed_as_waiting_for_the_operator(operator: Operator) -> None:
    operator("propose", "mail", json.dumps({"to": "odd"}))
    wait_until(lambda: operator.calls("--failing"))
    [task] = operator.calls("--failing")
    assert (task["held"], "by --run" in operator("replicated", "timers").stdout) == (True, True)
    operator("replicated", "timers", "--cancel", task["id"])
    assert operator.calls("--failing") == []


@pytest.mark.slow
def test_failing_task_is_shown_everywhere_also_by_a_release_that_lacks_it(tmp_path: Path) -> None:
    peer = f"127.0.0.1:{free_ports(1)[0]}"
    with operating(Mailer, tmp_path, peer) as operator:
        operator("propose", "mail", json.dumps({"to": "\x1b"}))
        wait_until(lambda: operator.calls("--failing"))
        for found in (operator("replicated", "timers"), operator("status"), operator("doctor", code=1)):
            assert ("OSError: cannot reach \\x1b" in found.stdout, "\x1b" in found.output) == (True, False)
        operator("replicated", "sql", "--write", "DELETE FROM notes")
        operator("backup", tmp_path / "backup")
    checked = run("check", "tests.contrib.kits.applications.mailer:Bare", tmp_path / "backup", code=1)
    assert "a task of _send cannot be decoded" in checked.stdout
    with operating(Bare, tmp_path, peer) as operator:
        [task] = operator.calls()
        assert task["call"] == "_send(to='\\x1b')"
        operator("replicated", "timers", "--cancel", task["id"])
        assert operator.calls() == []
    dump = run("log", "dump", tmp_path, "--changes").stdout
    for text in (
        f"enqueue the task {task['id']} (_send)",
        f"TASK _send ({task['id']}), attempt 1, starts",
        f"TASK _send ({task['id']}), attempt 1, FAILED with OSError",
        "SQL by anybody: DELETE FROM notes",
        f"TIMERS by anybody: cancel {task['id']}",
    ):
        assert text in dump


@pytest.mark.slow
@pytest.mark.parametrize(("options", "count"), [([], 1), (["--drop-tasks"], 1100)])
def test_restore_lists_and_drops_the_tasks_of_the_snapshot_and_of_later_entries(
    options: list[str], count: int, tmp_path: Path
) -> None:
    old, backup = tmp_path / "old", tmp_path / "backup"
    old.mkdir()
    with operating(Mailer, old, config=NO_SNAPSHOT_AT_STOP) as operator:
        operator("propose", "mail", '{"to": "before"}')
        operator("snapshot", "--only-endpoints")
        operator("propose", "mail", json.dumps({"to": "after", "count": count}))
    run("backup", backup, "--directory", old)
    peer, client = (f"127.0.0.1:{port}" for port in free_ports(2))
    arguments = (
        "--out",
        tmp_path,
        "--member",
        f"1={peer},{client}",
        "--application",
        "tests.contrib.kits.applications.mailer:Mailer",
        "--yes",
    )
    shown = run("restore", backup, *arguments, *options).stdout
    assert (f"{count + 1:,} of _send" in shown, "_send(to='before')" in shown) == (True, True)
    ATTEMPTS.clear()
    with operating(Mailer, tmp_path / "node-1", peer) as operator:
        if not options:
            wait_until(lambda: {"before", "after"} <= {*ATTEMPTS})
            return
        operator("propose", "mail", '{"to": "fine"}')  # with one slot, it would come after the others
        wait_until(lambda: not operator.calls("--method", "_send") or len(ATTEMPTS) > 1)
        assert (ATTEMPTS, "void_entry" in operator("status", "--json").stdout) == (["fine"], False)


@pytest.mark.slow
def test_restore_names_an_entry_that_it_cannot_apply_and_continues_before_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    old, backup = tmp_path / "old", tmp_path / "backup"
    old.mkdir()
    with operating(Bare, old, config=NO_SNAPSHOT_AT_STOP) as operator:
        for body in ("1", "abs(2)", "3"):
            operator("replicated", "sql", "--write", f"INSERT INTO notes VALUES ({body})")
    run("backup", backup, "--directory", old)
    attempt = Writer.attempt
    monkeypatch.setattr(Writer, "attempt", lambda db, sql, *rest: attempt(db, sql.replace("abs", "unknown"), *rest))
    peer, client = (f"127.0.0.1:{port}" for port in free_ports(2))
    options = (
        "--out",
        tmp_path,
        "--member",
        f"1={peer},{client}",
        "--application",
        "tests.contrib.kits.applications.mailer:Bare",
        "--yes",
    )
    [index] = re.findall(r"restore --before (\d+)", run("restore", backup, *options, code=9).stderr)
    run("restore", backup, *options, "--before", index)
    with operating(Bare, tmp_path / "node-1", peer) as operator:
        assert operator.notes() == [1]


@pytest.mark.slow
def test_database_works_in_a_data_directory_behind_a_symbolic_link(tmp_path: Path) -> None:
    (tmp_path / "real").mkdir()
    (tmp_path / "link").symlink_to("real")
    with operating(Mailer, tmp_path / "link") as operator:
        assert operator.notes() == []
