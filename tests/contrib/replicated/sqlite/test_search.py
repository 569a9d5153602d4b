"""Full-text search. Members end their transactions at different moments, so their indexes differ, but no answer may."""

from __future__ import annotations

import contextlib
import os
import sqlite3
from functools import partial
from random import Random
from typing import Any

import apsw

from tests.contrib.kits.storage.sqlite import CONTEXT, apply, database_class, evaluate, migration_of, opened
from tests.contrib.replicated.sqlite._cases import TABLES, MachineTestCase
from zlayer_consensus import DomainError
from zlayer_consensus.contrib import replicated
from zlayer_consensus.contrib.replicated._evaluating_machine import Evaluation
from zlayer_consensus.contrib.replicated._records import join_changes
from zlayer_consensus.contrib.replicated.sqlite import Database, ReplicatedDatabase
from zlayer_consensus.contrib.replicated.sqlite._changes import Section, StatementEncoder
from zlayer_consensus.contrib.replicated.sqlite._planner import Planner
from zlayer_consensus.testing import Cluster
from zlayer_consensus.testing._contracts._state_machine import restore_snapshot

SEARCH = """
CREATE VIRTUAL TABLE f USING fts5(body, tokenize = 'porter unicode61', prefix = 2);
CREATE VIRTUAL TABLE g USING fts5(body, note UNINDEXED, tokenize = trigram, columnsize = 0);
CREATE TRIGGER added AFTER INSERT ON t BEGIN REPLACE INTO g (rowid, body) VALUES (new.id, new.value); END;
CREATE TRIGGER gone AFTER DELETE ON t BEGIN DELETE FROM g WHERE rowid = old.id; END;
"""
WORDS = [f"w{each:02}" for each in range(30)]
STATEMENTS = [
    *("INSERT INTO f VALUES (:text)", "REPLACE INTO f (rowid, body) VALUES (:id, :text)") * 20,
    *("INSERT INTO t VALUES (:id, :text) RETURNING id", "DELETE FROM t WHERE id = :id") * 2,
    "INSERT INTO f (rowid, body) VALUES (NULL, :text), (:id, :text)",
    "INSERT OR FAIL INTO f (rowid, body) VALUES (NULL, :text), (:id, :text)",
    "INSERT OR IGNORE INTO f (rowid, body) SELECT id, value FROM t",
    "UPDATE f SET body = :text WHERE rowid = :id",
    "UPDATE OR REPLACE f SET rowid = :id WHERE rowid = :id + 1",
    "DELETE FROM f WHERE rowid IN (SELECT rowid FROM f WHERE f MATCH :word LIMIT 2)",
    "SELECT rowid, rank, highlight(f, 0, '[', ']') FROM f(:word) ORDER BY rank",
    "SELECT * FROM f(:word || ' AND')",
    *("INSERT INTO f (f) VALUES ('optimize')", "INSERT INTO f (f, rank) VALUES ('merge', :id)"),
    "INSERT INTO f (f, rank) VALUES ('rank', 'bm25(' || :id || ')')",
    "INSERT INTO f (f, rank) VALUES ('secure-delete', :id % 2)",
    *("INSERT INTO f (f) VALUES ('rebuild')", "INSERT INTO f (f, rowid, body) VALUES ('delete', :id, :text)"),
    *("SAVEPOINT s", "SAVEPOINT s", "ROLLBACK TO s", "RELEASE s"),
]


def answers(db: Database) -> list[Any]:
    searches = [*(("f", each) for each in [*WORDS[:8], "w1*", '"w01 w02"', "w03 NOT w04"]), ("g", "w01"), ("g", "w22")]
    sql = "SELECT rowid, rank, snippet({0}, 0, '[', ']', '', 3) FROM {0}(?) ORDER BY rank"
    return [db.execute(sql.format(table), [words]).fetchall() for table, words in searches]


class Notes(ReplicatedDatabase):
    migrations = {"notes": "CREATE VIRTUAL TABLE notes USING fts5(body)"}

    @replicated.command
    def add(self, body: str) -> None:
        self.db.execute("INSERT INTO notes VALUES (?)", [body])
        with contextlib.suppress(DomainError):
            self.refuse()

    @replicated.command
    def refuse(self) -> None:
        self.db.execute("SAVEPOINT s")  # FTS5 writes the caller's words now, unless it has done so
        raise DomainError("no", "refused")

    @replicated.query
    def search(self, text: str) -> int:
        return len(self.db.execute("SELECT rank, highlight(notes, 0, '', '') FROM notes(?)", [text]).fetchall())


class SearchTests(MachineTestCase):
    def make(self, executor: Any = None, search: str = SEARCH) -> Any:
        machine = opened(self, database_class({"tables": TABLES + search}))
        migration = migration_of(machine)
        if migration.error is not None:
            raise migration.error
        self.successResultOf(apply(machine, migration))
        return machine

    def fuzz(self, seed: int) -> None:
        def run(statements: list[Any], raises: bool, db: Database) -> None:
            for sql, values in statements:
                with contextlib.suppress(sqlite3.Error):
                    db.execute(sql, values)
            seen[:] = seen if raises else answers(db)
            assert not raises

        def statement() -> tuple[str, dict[str, Any]]:
            text = " ".join(random.choices(WORDS, k=random.randint(0, 12)))
            return random.choice(STATEMENTS), {"id": random.randint(1, 40), "text": text, "word": random.choice(WORDS)}

        random = Random(seed)
        leader, follower = self.make(), self.make()
        have_differed = False
        for _ in range(6):
            draft = leader.draft()
            seen = leader.read(lambda each: answers(each.db))
            behind: list[Evaluation] = []
            for _ in range(8):
                commands = [[statement() for _ in range(random.randint(1, 6))] for _ in range(random.randint(1, 3))]
                batch = [evaluate(leader, draft, partial(run, each, random.random() < 0.2)) for each in commands]
                draft.end_batch()
                self.successResultOf(apply(leader, *batch))
                behind += batch
            draft.close()
            self.successResultOf(apply(follower, *behind))
            self.assertEqual([each.read(lambda it: answers(it.db)) for each in (leader, follower)], [seen, seen], seed)
            self.assert_equal_digests(leader, follower)
            have_differed |= len({str(self.select("SELECT * FROM f_data", each)) for each in (leader, follower)}) > 1
            self.successResultOf(restore_snapshot(follower, list(follower.snapshot())))  # it checks the index
            leader, follower = follower, leader
        self.assertTrue(have_differed and any(seen))

    def test_members_with_different_indexes_have_the_same_answers_ranks_and_digests(self) -> None:
        for seed in range(int(os.environ.get("SQLITE_SEEDS", "2"))):
            self.fuzz(seed)

    def test_other_text_changes_the_digest_and_other_rows_stop_a_member(self) -> None:
        other = self.make()
        self.apply("INSERT INTO f VALUES ('a')")
        digests = [self.successResultOf(each.state_digest()) for each in (self.machine, other)]
        self.assertEqual(self.machine.explain(*digests), "the table f")
        failure = self.failureResultOf(apply(other, self.evaluate("DELETE FROM f")[1]))
        self.assertIn("has changed 1 row at the leader, but has changed 0 rows", str(failure.value))

    def test_index_of_another_library_is_rebuilt_and_a_wrong_one_of_this_library_is_found(self) -> None:
        self.apply("INSERT INTO f VALUES ('old')")
        path = self.mktemp()
        with open(path, "wb") as file:
            file.writelines(self.machine.snapshot())
        for sql in ("UPDATE f_content SET c0 = 'new'", "PRAGMA application_id = 1"):
            with contextlib.closing(apsw.Connection(path)) as other:
                other.execute(sql)
            with open(path, "rb") as file:
                self.successResultOf(restore_snapshot(self.machine, [file.read()]))
            if "f_content" in sql:
                self.assertRaisesRegex(sqlite3.DatabaseError, "damaged", list, self.machine.snapshot())
        self.assertEqual(self.select("SELECT body FROM f('new')"), [("new",)])

    def test_only_fts5_with_its_own_content_is_allowed(self) -> None:
        for module in ("fts5(a, content = t)", "fts5(a, c='')", "fts4(a)", "rtree(a, b, c)", "fts5vocab(f, row)"):
            search = f"CREATE VIRTUAL TABLE u USING {module}"
            self.assertRaisesRegex(Exception, "not allowed", self.make, search=search)
        self.assertRaises(sqlite3.NotSupportedError, self.apply, "INSERT INTO t SELECT 1, bm25(f) FROM f('a')")
        self.assertRaisesRegex(sqlite3.Error, "may not be modified", self.apply, "DELETE FROM f_data")
        self.assertEqual(self.refusal(f"INSERT INTO f (rowid) VALUES ({2**63 - 1})"), "constraint")
        self.assertEqual(self.refusal("SELECT * FROM f('\"')"), "invalid_value")

    def test_pending_table_of_fts5_is_created_only_beside_version_0_14_or_later(self) -> None:
        machine = opened(self, database_class({"tables": TABLES + SEARCH}))
        older = ["0.9.0", "0.12.0", "0.13.2", ""]
        newer = ["0.14.0.dev0", "0.14.1", "0.100.0", "1.0.0"]
        self.assertEqual(list(filter(machine.can_migrate_beside, older + newer)), newer)
        self.assertTrue(self.machine.can_migrate_beside("0.13.0"))  # its migration has run

    def test_table_that_an_earlier_version_has_refused_is_not_created_from_the_log(self) -> None:
        changes = StatementEncoder()
        changes.start(Section(2, CONTEXT.time_ms, is_migration=True))
        changes.add("CREATE VIRTUAL TABLE u USING fts5(a)", [], 1, 0, "NotSupportedError")
        self.successResultOf(apply(self.machine, Evaluation(changes=join_changes({}, changes.encode()))))
        self.assertEqual(self.machine._reader.search_tables(), ["f", "g"])

    def test_live_query_of_such_a_table_is_woken_by_every_write(self) -> None:
        planner = Planner(self.machine._reader)
        self.assertIsNone(planner.reads("SELECT * FROM f WHERE body = ?", ["a"]))
        self.assertEqual(planner.reads("SELECT * FROM t WHERE value = ?", ["a"]), [(("t", (1,)), ["a"])])

    def test_search_text_that_is_not_valid_refuses_a_query(self) -> None:
        with Cluster(Notes) as cluster:
            for text in ("", "it's", '"', "e-mail", "*", "*id", "NEAR(a b, c)", "(" * 999, "a NOT " * 300 + "b"):
                error = self.assertRaises(DomainError, cluster.query, Notes.search(text))
                self.assertEqual(error.reason, "invalid_value")

    def test_words_of_the_caller_do_not_count_as_writes_of_an_inner_command(self) -> None:
        with Cluster(Notes) as cluster:
            cluster.propose(Notes.add("a"))
