"""What SQLAlchemy does only once is not interrupted, and a program without the session is left alone."""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from textwrap import dedent
from threading import current_thread
from typing import Any

import pytest
import sqlalchemy as sa
from sqlalchemy import event, exc, orm
from twisted.trial.unittest import SynchronousTestCase

from tests.kits.sources import run_python
from zlayer_consensus._util.threads import Interrupted, interrupt

from ._cases import MachineTestCase

PROGRAM = """
from zlayer_consensus.contrib import replicated
from zlayer_consensus.contrib.replicated.sqlite import ReplicatedDatabase
from zlayer_consensus.errors import CallFailed
from zlayer_consensus.testing import Cluster

class Numbers(ReplicatedDatabase):
    @replicated.query
    def by_sql(self) -> int:
        return self.db.execute("SELECT 1").fetchone()[0]

    @replicated.query
    def by_session(self) -> int:
        return self.db.session.connection().exec_driver_sql("SELECT 2").scalar()
"""


def time_out() -> None:
    """Interrupt this thread, as a timeout does, and run enough Python code for the exception to arrive."""
    interrupt(current_thread())
    for _ in range(100):
        current_thread()


class ModelTests(MachineTestCase):
    def setUp(self) -> None:
        class Base(orm.DeclarativeBase):
            pass

        class Parent(Base):
            __tablename__ = "t"
            id = sa.Column(sa.Integer, primary_key=True)
            children = orm.relationship("Child")

        self.addCleanup(Base.registry.dispose)
        self.base = Base
        self.parent = Parent
        super().setUp()  # it opens a machine while the model Child is missing

    def define_child(self) -> Any:
        class Child(self.base):
            __tablename__ = "child"
            parent = sa.Column(sa.ForeignKey("t.id"), primary_key=True)

        return Child

    def error_in_thread(self, command: Callable[[Any], object]) -> BaseException | None:
        with ThreadPoolExecutor(1) as pool:
            _, evaluation = pool.submit(self.evaluate, command).result()
        return evaluation.error

    def test_start_leaves_half_imported_models_usable(self) -> None:
        self.apply("INSERT INTO t VALUES (1, 1)")
        child = self.define_child()
        self.assertEqual(len(self.parent(children=[child()]).children), 1)

    def test_timeout_during_the_configuration_takes_effect_after_it(self) -> None:
        child = self.define_child()
        event.listen(child, "mapper_configured", lambda *_: time_out())
        event.listen(self.parent, "mapper_configured", lambda *_: time_out())
        made = []

        self.assertIsInstance(self.error_in_thread(lambda _db: made.append(self.parent())), Interrupted)
        self.assertEqual((made, sa.inspect(child).configured, sa.inspect(self.parent).configured), ([], True, True))
        self.apply(lambda db: db.session.add(self.parent(children=[child()])))
        self.assertEqual(self.select("SELECT parent FROM child"), [(1,)])

    def test_thread_can_be_interrupted_after_a_call_whose_configuration_has_failed(self) -> None:
        def run() -> None:
            self.assertRaises(exc.InvalidRequestError, self.apply, lambda _db: self.parent())
            self.assertRaises(Interrupted, time_out)

        with ThreadPoolExecutor(1) as pool:
            pool.submit(run).result()


@pytest.mark.slow
class ImportTests(SynchronousTestCase):
    def test_node_works_without_sqlalchemy_and_the_session_names_the_extra(self) -> None:
        steps = """
            with Cluster(Numbers, 1) as cluster:
                print(cluster.query(Numbers.by_sql()), "sqlalchemy" in sys.modules)
                sys.modules["sqlalchemy"] = None
                try:
                    cluster.query(Numbers.by_session())
                except CallFailed as error:
                    print(error)
        """
        self.assertRegex(run_python(PROGRAM + dedent(steps)), "1 False\n.*with its extra sqlalchemy")

    def test_timeout_during_the_import_takes_effect_after_it(self) -> None:
        steps = """
            import threading
            from zlayer_consensus._util.threads import Interrupted, interrupt
            from zlayer_consensus.contrib.replicated.sqlite import Database

            class TimeOut:
                def find_spec(name, *_):
                    if name == "sqlalchemy.orm.session":
                        sys.meta_path.remove(TimeOut)
                        interrupt(threading.current_thread())

            sys.meta_path.insert(0, TimeOut)
            try:
                Database().session
            except Interrupted:
                print("interrupted", "sqlalchemy.orm" in sys.modules)
            with Cluster(Numbers, 1) as cluster:
                print(cluster.query(Numbers.by_session()))
        """
        self.assertEqual(run_python(PROGRAM + dedent(steps)), "interrupted True\n2\n")
