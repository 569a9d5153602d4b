"""The session of SQLAlchemy in commands, queries and migrations."""

from __future__ import annotations

import contextlib
import gc
from concurrent.futures import ThreadPoolExecutor
from contextvars import ContextVar
from datetime import datetime
from decimal import Decimal
from functools import partial
from typing import Any
from uuid import UUID, uuid4

import sqlalchemy as sa
from alembic.autogenerate import compare_metadata
from alembic.migration import MigrationContext
from alembic.operations import Operations
from sqlalchemy import event, exc, orm
from sqlalchemy.dialects.sqlite import insert
from twisted.trial.unittest import SynchronousTestCase

from tests.contrib.kits.storage.sqlite import Scripted, database_class, numbered
from zlayer_consensus import Command, DomainError
from zlayer_consensus.contrib import replicated
from zlayer_consensus.contrib.replicated.sqlite import Database
from zlayer_consensus.contrib.replicated.sqlite._connections import ThreadReader
from zlayer_consensus.errors import CallFailed
from zlayer_consensus.testing import Cluster

AUTHOR = ContextVar("author", default="nobody")
TABLES = """
CREATE TABLE item (
    id INTEGER NOT NULL PRIMARY KEY, name VARCHAR NOT NULL UNIQUE, token CHAR(32) NOT NULL, made DATETIME NOT NULL,
    author VARCHAR NOT NULL, price NUMERIC(10, 2), extra JSON, is_new BOOLEAN, data BLOB
);
CREATE TABLE part (id INTEGER NOT NULL PRIMARY KEY, item_id INTEGER NOT NULL,
    FOREIGN KEY (item_id) REFERENCES item (id) ON DELETE CASCADE DEFERRABLE INITIALLY DEFERRED);
"""


class Base(orm.DeclarativeBase):
    pass


class Item(Base):
    __tablename__ = "item"
    id: orm.Mapped[int] = orm.mapped_column(primary_key=True)
    name: orm.Mapped[str] = orm.mapped_column(unique=True)
    token: orm.Mapped[UUID] = orm.mapped_column(default=uuid4)
    made: orm.Mapped[datetime] = orm.mapped_column(default=datetime.now)
    author: orm.Mapped[str] = orm.mapped_column(default=lambda: AUTHOR.get())
    price: orm.Mapped[Decimal | None] = orm.mapped_column(sa.Numeric(10, 2))
    extra: orm.Mapped[Any | None] = orm.mapped_column(sa.JSON)
    is_new: orm.Mapped[bool | None]
    data: orm.Mapped[bytes | None]
    parts: orm.Mapped[list[Part]] = orm.relationship()


class Part(Base):
    __tablename__ = "part"
    id: orm.Mapped[int] = orm.mapped_column(primary_key=True)
    item_id: orm.Mapped[int] = orm.mapped_column(
        sa.ForeignKey("item.id", ondelete="CASCADE", deferrable=True, initially="DEFERRED")
    )


class Shop(Scripted):
    @replicated.command
    def add(self, name: str, refuses: bool = False) -> None:
        if name:
            self.db.session.add(Item(name=name))
        if refuses:
            raise DomainError("no", "refused")

    @replicated.task
    @staticmethod
    def fetch(name: str) -> Command[None]:
        return Shop.add(name)

    @replicated.query
    def count(self, name: str) -> int:
        return len(self.db.session.scalars(sa.select(Item).filter_by(name=name).limit(5)).all())


class SessionTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.cls = database_class({"tables": TABLES}, Shop)
        self.cluster = self.enterContext(Cluster(self.cls))

    def command(self, function: Any) -> Any:
        results = []
        self.cluster.propose(Shop.change(numbered(lambda shop: results.append(function(shop, shop.db.session)))))
        return results[-1]

    def query(self, function: Any) -> Any:
        results = []
        self.cluster.query(Shop.look(numbered(lambda shop: results.append(function(shop.db.session)))))
        return results[-1]

    def assert_names(self, names: str) -> None:
        """Check the items, after any timers have run."""
        self.cluster.advance(3)
        self.assertEqual(
            "".join(self.query(lambda s: s.scalars(sa.select(Item.name).order_by(Item.name)).all())), names
        )

    def assert_fails(self, text: str, function: Any) -> None:
        self.assertIn(text, str(self.assertRaises(CallFailed, self.command, function)))
        self.flushLoggedErrors()

    def test_session_is_flushed_in_the_context_of_the_command(self) -> None:
        self.command(lambda _, session: (AUTHOR.set("ann"), session.add(Item(name="a", parts=[Part(), Part()]))))
        self.assertEqual(self.query(lambda s: (s.get(Item, 1).author, len(s.get(Item, 1).parts))), ("ann", 2))

    def test_types_come_back(self) -> None:
        values = {
            "token": uuid4(),
            "made": datetime(2026, 1, 2, 3, 4, 5, 6),
            "price": Decimal("0.10"),
            "extra": {"a": [1, None]},
            "is_new": False,
            "data": b"\0\xff",
        }
        self.command(lambda _, session: session.add(Item(name="a", **values)))
        chosen = sa.select(*(getattr(Item, name) for name in values)).where(Item.extra[("a", 0)].as_integer() == 1)
        self.assertEqual(self.query(lambda s: s.execute(chosen).one()._asdict()), values)

    def test_exception_also_undoes_what_was_committed(self) -> None:
        def run(shop: Shop, session: orm.Session) -> None:
            shop.add("a")
            session.commit()
            shop.add("", refuses=True)

        self.assertRaises(DomainError, self.command, run)
        self.assert_names("")

    def test_rollback_undoes_statements_and_timers_since_the_commit(self) -> None:
        def run(shop: Shop, session: orm.Session) -> None:
            shop.add("a")
            shop.timers.set(Shop.add("b"), after=1)
            session.commit()
            for _ in range(2):  # the session itself runs no statement meanwhile
                shop.timers.set(Shop.add("x"), after=1)
                shop.db.execute("DELETE FROM item")
                session.add(Item(name="y"))
                session.rollback()
            shop.add("c")

        self.command(run)
        self.assert_names("abc")

    def test_rollback_undoes_what_follows_a_failed_flush(self) -> None:
        def run(shop: Shop, session: orm.Session) -> None:
            session.add(Item(name="a"))
            self.assertRaises(exc.IntegrityError, session.flush)
            shop.timers.set(Shop.add("x"), after=1)
            shop.db.execute("DELETE FROM item")
            session.rollback()
            shop.add("b")

        self.cluster.propose(Shop.add("a"))
        self.command(run)
        self.assert_names("ab")

    def test_commit_and_rollback_work_after_the_transaction_itself_was_committed(self) -> None:
        def run(ending: Any, shop: Shop, session: Any) -> None:
            session.get_transaction().commit()
            shop.db.execute("DELETE FROM item")
            ending(session)
            session.rollback()

        self.cluster.propose(Shop.add("a"))
        self.command(partial(run, bool))
        self.assert_names("a")
        self.command(partial(run, lambda session: session.commit()))
        self.assert_names("")

    def test_savepoint_undoes_a_timer_that_precedes_its_first_statement(self) -> None:
        def run(shop: Shop, session: orm.Session) -> None:
            shop.add("a")
            with contextlib.suppress(exc.IntegrityError), session.begin_nested():
                shop.timers.set(Shop.add("x"), after=1)
                session.add_all([Item(name="y"), Item(name="a")])
            session.begin_nested()  # it stays open
            shop.add("b")

        self.command(run)
        self.assert_names("ab")

    def fail_a_flush(self, session: orm.Session) -> None:
        session.add_all([Item(name="x"), Item(name="x")])
        self.assertRaises(exc.IntegrityError, session.flush)

    def test_write_in_a_transaction_that_a_failed_flush_has_undone_fails_the_command(self) -> None:
        def in_block(write: Any, shop: Shop, session: orm.Session) -> None:
            with session.begin_nested():
                self.fail_a_flush(session)
                write(shop)

        def in_blocks_that_raise(write: Any, shop: Shop, session: orm.Session) -> None:
            with session.begin_nested(), contextlib.suppress(KeyError), session.begin_nested():
                self.fail_a_flush(session)
                write(shop)
                raise KeyError

        def before_rollback(transaction_of: Any, write: Any, shop: Shop, session: orm.Session) -> None:
            transaction = transaction_of(session)
            self.fail_a_flush(session)
            write(shop)
            transaction.rollback()

        self.cluster.propose(Shop.add("a"))
        for run in (
            in_block,
            in_blocks_that_raise,
            partial(before_rollback, orm.Session.begin_nested),
            partial(before_rollback, orm.Session.get_transaction),
        ):
            for write in (
                lambda shop: shop.timers.set(Shop.add("y"), after=1),
                lambda shop: shop.fetch.enqueue("z"),
                lambda shop: shop.db.execute("DELETE FROM item"),
            ):
                self.assert_fails("after a failed flush", partial(run, write))
        self.cluster.run_tasks()
        self.assert_names("a")

    def test_block_may_read_after_a_failed_flush_and_writes_around_it_are_kept(self) -> None:
        def run(shop: Shop, session: orm.Session) -> None:
            with session.begin_nested():
                shop.add("a")
                with session.begin_nested():
                    shop.timers.set(Shop.add("y"), after=1)
                    self.fail_a_flush(session)
                    self.assertEqual(shop.db.execute("SELECT name FROM item").fetchall(), [("a",)])
                shop.timers.set(Shop.add("b"), after=1)
            shop.db.execute("UPDATE item SET name = 'c'")

        self.command(run)
        self.assert_names("bc")

    def test_failed_flush_that_is_ignored_fails_the_command(self) -> None:
        def run(shop: Shop, session: orm.Session) -> None:
            shop.add("a")
            session.flush()
            session.add(Item(name="a"))
            with contextlib.suppress(exc.IntegrityError):
                session.flush()

        self.assert_fails("PendingRollbackError", run)
        self.assert_names("")

    def test_inner_command_that_raises_with_pending_objects_fails_the_call(self) -> None:
        def run(name: str, shop: Shop, session: orm.Session) -> None:
            session.add(Item(name="a"))
            with contextlib.suppress(DomainError):
                shop.add(name, refuses=True)

        self.assert_fails("after it had written", lambda *args: run("x", *args))
        self.command(lambda *args: run("", *args))
        self.assert_names("a")

    def test_inner_command_does_not_flush_without_autoflush(self) -> None:
        def run(refuses: bool, shop: Shop, session: orm.Session) -> None:
            with session.no_autoflush:
                item = Item()
                session.add(item)
                with contextlib.suppress(DomainError):
                    shop.add("b", refuses)
                item.name = "a"

        self.assert_fails("after it had written", partial(run, True))
        self.command(partial(run, False))
        self.assert_names("ab")

    def test_session_cannot_be_begun_closed_or_joined_by_another(self) -> None:
        self.assert_fails("a transaction already", lambda _, session: session.begin())
        self.assert_fails("do not close it", lambda _, session: session.close())
        self.assert_fails("do not close it", lambda _, session: session.reset())
        self.assert_fails("only one connection", lambda _, session: session.get_bind().engine.connect())
        self.assert_fails("only one session", lambda _, session: orm.sessionmaker(session.get_bind())().get(Item, 1))

    def test_program_can_close_all_its_sessions_after_a_call(self) -> None:
        ended = self.command(lambda _, session: session)
        item = Item(name="a")
        own = orm.Session()
        own.add(item)
        orm.close_all_sessions()
        self.assertNotIn(item, own)
        self.assertRaises(exc.InvalidRequestError, ended.add, item)

    def test_statement_of_sqlalchemy_in_db_execute_is_sent_to_the_session(self) -> None:
        def run(arguments: tuple[Any, ...], shop: Shop) -> None:
            shop.db.execute(*arguments)

        for arguments in (sa.select(Item),), (sa.text("SELECT :a"), {"a": 1}):
            function = numbered(partial(run, arguments))
            for send, call in (self.cluster.propose, Shop.change), (self.cluster.query, Shop.look):
                self.assertIn("db.session.execute", str(self.assertRaises(CallFailed, send, call(function))))
        self.flushLoggedErrors()

    def test_wrapped_errors_are_refusals_without_the_parameters(self) -> None:
        self.cluster.propose(Shop.add("secret"))
        for reason, function in (
            ("constraint", lambda _, session: session.add(Item(name="secret"))),
            ("constraint", lambda _, session: (session.add(Item(name="secret")), session.commit())),
            ("constraint", lambda _, session: session.add(Part(item_id=9))),
            ("constraint", lambda _, s: s.execute(sa.insert(Item).prefix_with("OR ROLLBACK").values(name="secret"))),
            ("invalid_value", lambda _, session: session.add(Item(name="b", id=2**64))),
            ("invalid_value", lambda _, session: session.add(Item(name="b", price=Decimal("NaN")))),
        ):
            error = self.assertRaises(DomainError, self.command, function)
            self.assertEqual((error.reason, "secret" in str(error)), (reason, False))

    def test_flush_of_too_many_bytes_fails_for_its_size(self) -> None:
        def run(_: Shop, session: orm.Session) -> None:
            session.add_all(Item(name=name, data=bytes(3 << 20)) for name in "abcd")

        self.assert_fails("ChangesTooLarge", run)

    def test_statements_with_many_rows(self) -> None:
        def run(_: Shop, session: orm.Session) -> list[int]:
            rows = [{"name": str(each)} for each in range(2500)]
            first = session.execute(sa.insert(Item).returning(Item.id), rows).first()  # the rest is not read
            core = session.connection()
            renamed = core.execute(
                sa.update(Item).where(Item.id <= sa.bindparam("most")).values(is_new=True), [{"most": 2}, {"most": 3}]
            )
            core.execute(sa.delete(Item).where(Item.id > 2000).returning(Item.id)).fetchone()
            nothing = core.execute(insert(Item).values(name="1").on_conflict_do_nothing().returning(Item.id)).all()
            return [len(first or ()), renamed.rowcount, len(nothing)]

        self.assertEqual(self.command(run), [1, 5, 0])
        self.assertEqual(self.query(lambda s: s.scalar(sa.select(sa.func.count(Item.id)))), 2000)

    def test_nothing_works_after_its_call(self) -> None:
        self.cluster.propose(Shop.add("a"))

        def keep(session: orm.Session) -> Any:
            return session, session.get(Item, 1), session.connection(), session.execute(sa.text("VALUES (1), (2)"))

        for session, item, connection, result in (self.query(keep), self.command(lambda _, each: keep(each))):
            self.assertRaises(orm.exc.DetachedInstanceError, getattr, item, "name")
            self.assertRaises(exc.InvalidRequestError, session.add, Item(name="x"))
            self.assertRaises(exc.ResourceClosedError, connection.execute, sa.text("SELECT 1"))
            self.assertRaises(exc.ProgrammingError, result.all)

    def test_query_that_changes_an_object_fails(self) -> None:
        self.cluster.propose(Shop.add("a"))
        error = self.assertRaises(CallFailed, self.query, lambda s: setattr(s.get(Item, 1), "name", "x"))
        self.assertIn("readonly", str(error))
        self.flushLoggedErrors()
        self.query(lambda s: (s.begin_nested(), s.rollback(), s.commit()))

    def test_rollback_that_cannot_undo_earlier_work_fails_the_call(self) -> None:
        def run(first: Any, then: Any, shop: Shop) -> None:
            first(shop)
            shop.db.session.rollback()
            then(shop)

        def propose(first: Any, then: Any = bool) -> None:
            self.cluster.propose(Shop.change(numbered(partial(run, first, then))))

        def delete(shop: Shop) -> None:
            shop.db.execute("DELETE FROM item")

        self.cluster.propose(Shop.add("a"))
        for first in (delete, lambda shop: shop.timers.set(Shop.add("x"), after=1)):
            self.assertIn("cannot undo", str(self.assertRaises(CallFailed, propose, first)))
            self.assertRaises(DomainError, propose, first, lambda shop: shop.add("", refuses=True))
        self.flushLoggedErrors()
        self.assert_names("a")
        propose(lambda shop: (delete(shop), shop.db.session.commit()))
        self.assert_names("")

    def test_savepoint_works_in_a_listener_of_the_last_commit(self) -> None:
        def listener(session: orm.Session) -> None:
            with contextlib.suppress(KeyError), session.begin_nested():
                session.add(Item(name="x"))
                session.flush()
                raise KeyError

        self.command(lambda _, session: event.listen(session, "before_commit", listener, once=True))
        self.assert_names("")

    def test_text_of_an_error_that_is_caught_lacks_the_parameters(self) -> None:
        def run(shop: Shop, session: orm.Session) -> None:
            shop.add("secret")
            raise DomainError("taken", str(self.assertRaises(exc.IntegrityError, session.flush)))

        self.cluster.propose(Shop.add("secret"))
        self.assertNotIn("secret", str(self.assertRaises(DomainError, self.command, run)))

    def test_task_is_enqueued_with_the_objects_and_its_command_has_a_session(self) -> None:
        def run(shop: Shop, session: orm.Session) -> None:
            shop.add("x")
            shop.fetch.enqueue("y")
            session.rollback()
            shop.add("a")
            shop.fetch.enqueue("b")

        self.command(run)
        self.cluster.crash(self.cluster.wait_for_leader())
        self.cluster.wait_for_leader()
        self.cluster.run_tasks()
        self.assert_names("ab")

    def test_regexp_is_not_offered(self) -> None:
        matching = sa.select(Item).where(Item.name.regexp_match("a"))
        self.assert_fails("no such function: REGEXP", lambda _, session: session.execute(matching))

    def test_models_can_be_compared_with_the_tables(self) -> None:
        def differences(shop: Shop) -> Any:
            return compare_metadata(MigrationContext.configure(shop.db.session.connection()), Base.metadata)

        self.assertEqual(self.cluster.read_state(differences), [])

    def test_alembic_rebuilds_a_table_and_keeps_its_children(self) -> None:
        def migrate(db: Database, _context: object) -> None:
            op = Operations(MigrationContext.configure(db.session.connection()))
            with op.batch_alter_table("item", recreate="always") as batch:
                batch.add_column(sa.Column("stock", sa.Integer, nullable=False, server_default="7"))
            sa.Table("note", sa.MetaData(), sa.Column("text", sa.Text, index=True)).create(op.get_bind())

        self.command(lambda _, session: session.add(Item(name="a", parts=[Part()])))
        release = database_class({"stock": migrate}, self.cls)
        for node_id in (1, 2, 3):
            self.cluster.restart(node_id, release)
        self.cluster.advance(20)
        joined = sa.text("SELECT stock FROM item JOIN part ON item_id = item.id LEFT JOIN note")
        self.assertEqual(self.query(lambda s: s.scalars(joined).all()), [7])

    def test_threads_have_their_own_sessions_and_leave_no_rows_open(self) -> None:
        self.command(lambda _, session: session.add_all(Item(name=str(each)) for each in range(20)))
        path = self.cluster.read_state(lambda shop: shop.db.path)

        def read(number: int, db: Database) -> None:
            assert db.session.get_one(Item, number).name == str(number - 1)
            db.session.connection().execute(sa.select(Item.id)).fetchone()

        def run(number: int) -> bool:
            with contextlib.closing(ThreadReader(path)) as reader:
                reader.begin()
                for _ in range(50):
                    reader.lend(lambda db: db._serve(lambda: read(number, db)))
                return reader.may_be_shared() and reader.end()

        gc.disable()
        self.addCleanup(gc.enable)
        with ThreadPoolExecutor(4) as pool:
            self.assertEqual(list(pool.map(run, range(1, 5))), [True] * 4)
