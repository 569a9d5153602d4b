"""Tests that no part of a command is kept without the rest: of inner commands, and after a rollback to a savepoint."""

from __future__ import annotations

import sqlite3
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any

import pytest

import zlayer_consensus as zc
from zlayer_consensus.contrib import replicated
from zlayer_consensus.contrib.replicated.sqlite import ReplicatedDatabase
from zlayer_consensus.testing import Cluster

from .fields._habits import State
from .fields._kit import Member, execute

__all__ = ["sqlite3", "suppress"]  # scripts use them


class Methods(replicated.Replicated):
    @replicated.command
    def do(self, script: str) -> None:
        execute(script, self)

    @replicated.command
    def refuse_after(self, script: str, argument: Any = None) -> None:
        execute(script, self)
        if argument is not None:
            argument.n += 1
        raise zc.DomainError("refused")

    @replicated.command
    def catch(self, before: str, script: str) -> None:
        argument = execute(before, self)
        with suppress(zc.DomainError):
            self.refuse_after(script, argument)

    @replicated.command
    def _ring(self, name: str) -> None:
        pass

    @replicated.task
    @staticmethod
    def _mail(to: str) -> None:
        pass


@dataclass
class Fields(Methods, State):
    heap: list[int] = field(default_factory=list)


class Tables(Methods, ReplicatedDatabase):
    migrations = {"t": "CREATE TABLE t (id INTEGER PRIMARY KEY); INSERT INTO t VALUES (1)"}


WHOLE = "import heapq; heapq.heappush(self.heap, 1)"
STORED_CALLS = [
    "self._mail.enqueue('a')",
    "self.timers.set(Methods._ring('b'), after=9)",
    "self.timers.cancel(Methods._ring('a'))",
]
RING = "self.timers.set(Methods._ring('a'), after=9)"


@pytest.mark.parametrize(
    ("before", "script"),
    [
        *((RING, each) for each in STORED_CALLS),
        ("", "self.n += 1"),
        ("", "vars(self)['n'] = 7"),
        ("", "self.i['a'] -= 1"),
        ("self.i['z'] = 1", "self.i['z'] = 2"),
        ("", "del self.i['a']"),
        ("", "self.i.clear()"),
        ("", "self.s.add(7)"),
        ("", "self.c.update('a')"),
        ("", "self.ns.append(7)"),
        ("", "self.ns[0] = 7"),
        ("", "self.ns[:1] = [7]"),
        ("", "del self.ns[1:2]"),
        ("", "self.q.rotate()"),
        ("", "self.d['a'].n += 1"),
        ("self.d['a'].n += 1", "self.d['a'].tags.append('x')"),
        ("self.d['z'] = self.d.pop('a')", "self.d['z'].n += 1"),
        ("", "self.li[0].n += 1"),
        ("self.li.reverse()", "self.li.copy()[0].n += 1"),
        ("self.one = self.d.pop('a')", "self.one.n += 1"),
        ("self.i = {}", "self.i['a'] = 1"),
        ("r = self.d['a']", ""),
        ("", WHOLE),
        ("", "self.do('self.d[\"a\"].n += 1')"),
    ],
)
def test_command_fails_if_it_catches_the_error_of_an_inner_one_that_has_written(before: str, script: str) -> None:
    evaluation = Member(Fields).evaluate(Fields.catch(before, script))
    assert (type(evaluation.error), evaluation.changes) == (RuntimeError, b"")
    assert "Methods.refuse_after has raised DomainError after it had written" in str(evaluation.error)


@pytest.mark.parametrize("before", ["self.n += 1; self.d['a'].n += 1; self.li[0].n += 1", WHOLE, STORED_CALLS[0]])
def test_error_of_an_inner_command_that_has_only_read_can_be_caught(before: str) -> None:
    member, expected = Member(Fields), Member(Fields)
    member.call(Fields.catch(before, "repr(self); self.s.discard(7); self.timers.cancel(Methods._ring('a'))"))
    expected.call(Fields.do(before))
    assert member.latest == expected.latest


def test_refusal_of_an_inner_command_that_is_not_caught_reaches_the_caller() -> None:
    assert type(Member(Fields).evaluate(Fields.do("self.refuse_after('self.n += 1')")).error) is zc.DomainError


def test_on_new_cluster_fails_if_it_catches_the_error_of_an_inner_command_that_has_written() -> None:
    class Restored(Fields, name="Fields"):
        def on_new_cluster(self) -> None:
            self.catch("", "self.d['a'].n += 1")

    with pytest.raises(RuntimeError, match="after it had written"):
        Member(Restored, Member(Fields), leads=False).lead(b"another cluster")


def test_on_new_cluster_fails_if_it_is_a_coroutine_function() -> None:
    async def on_new_cluster(self: Fields) -> None:
        self.n += 1

    with pytest.raises(TypeError, match="on_new_cluster has returned a coroutine"):
        Member(type("Fields", (Fields,), {"on_new_cluster": on_new_cluster}), Member(Fields), leads=False).lead(b"new")


@pytest.fixture
def cluster() -> Iterator[Cluster]:
    with Cluster[Any, Any, Any](Tables, 1) as made:
        yield made


def sql(statement: str) -> str:
    return f"self.db.execute({statement!r})"


def caught(statement: str) -> str:
    return f"with suppress(sqlite3.Error): {sql(statement)}"


def contents(cluster: Cluster) -> tuple[list[int], list[str], int | None]:
    rows = cluster.read_state(lambda tables: [each for (each,) in tables.db.execute("SELECT id FROM t")])
    return rows, [each.arguments["to"] for each in cluster.pending_tasks()], cluster.status().pending_timers


def test_command_fails_if_it_catches_the_error_of_an_inner_one_that_has_changed_the_database(cluster: Cluster) -> None:
    writes = sql("DELETE FROM t"), sql("CREATE TABLE u (id)"), caught("INSERT OR FAIL INTO t VALUES (2), (1)")
    for script in (*writes, *STORED_CALLS):
        with pytest.raises(zc.CallFailed, match="after it had written"):
            cluster.propose(Tables.catch(RING, script))
    assert contents(cluster) == ([1], [], 0)


def test_error_of_an_inner_command_whose_statements_have_changed_nothing_can_be_caught(cluster: Cluster) -> None:
    scripts = sql("SELECT * FROM t"), sql("DELETE FROM t WHERE id = 9"), caught("INSERT INTO t VALUES (9), (1)")
    for script in (*scripts, sql("SAVEPOINT a")):
        cluster.propose(Tables.catch(sql("INSERT INTO t VALUES (NULL)"), script))
    assert contents(cluster) == ([1, 2, 3, 4, 5], [], 0)


@pytest.mark.parametrize(
    ("steps", "kept"),
    [
        ("1; SAVEPOINT a; 2; ROLLBACK TO a; 3", [1, 3]),
        ("SAVEPOINT a; 1; SAVEPOINT b; 2; RELEASE b; ROLLBACK TO a; 3; RELEASE a", [3]),
        ("SAVEPOINT a; 1; SAVEPOINT a; 2; ROLLBACK TO a; 3; ROLLBACK TO a", [1]),
        ("SAVEPOINT a; 1; SAVEPOINT a; 2; RELEASE SAVEPOINT a; ROLLBACK TO a", []),
        ("SAVEPOINT a; 1; SAVEPOINT b; SAVEPOINT a; 2; ROLLBACK TO b; ROLLBACK TO a", []),
        ("SAVEPOINT \"It's\"; 1; rollback transaction to savepoint 'IT''S' -- why", []),
        ("SAVEPOINT ['a']; 1; SAVEPOINT a; ROLLBACK TO ['a']", []),
        ("SAVEPOINT a; 1; ROLLBACK TO missing; RELEASE missing", [1]),
    ],
)
def test_rollback_to_a_savepoint_undoes_tasks_and_timers_like_rows(
    cluster: Cluster, steps: str, kept: list[int]
) -> None:
    def write(number: str) -> str:
        timer = f"self.timers.set(Methods._ring({number!r}), after=9)"
        return f"{sql(f'INSERT INTO t VALUES ({number})')}; self._mail.enqueue({number!r}); {timer}"

    lines = [write(each) if each.isdigit() else caught(each) for each in steps.split("; ")]
    cluster.propose(Tables.do("\n".join([sql("DELETE FROM t"), *lines])))
    assert contents(cluster) == (kept, list(map(str, kept)), len(kept))


def test_rollback_to_a_savepoint_brings_back_a_cancelled_timer(cluster: Cluster) -> None:
    script = f"{sql('SAVEPOINT a')}; {STORED_CALLS[2]}; {sql('ROLLBACK TO a')}"
    for call in (f"{RING}; {script}", script):
        cluster.propose(Tables.do(call))
        assert cluster.status().pending_timers == 1
