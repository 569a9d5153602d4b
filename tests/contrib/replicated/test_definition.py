"""Tests for the definition of a class: its calls, its name, and the mistakes that are refused."""

from __future__ import annotations

import copy
import pickle
import subprocess
import sys
import textwrap
from dataclasses import dataclass, field
from types import ModuleType
from typing import Any

import attrs
import pytest

import zlayer_consensus as zc
from tests.kits.examples import EXAMPLES, example
from zlayer_consensus.contrib import replicated
from zlayer_consensus.errors import WrongApplication
from zlayer_consensus.testing import Cluster

Seats = example("seats").Seats
HEAD = """
import functools, pydantic
from dataclasses import dataclass, field
import zlayer_consensus as zc
from zlayer_consensus.contrib import replicated
from zlayer_consensus.contrib.replicated.sqlite import ReplicatedDatabase
"""


@dataclass
class Names(replicated.Replicated):
    names: list[str] = field(default_factory=list)

    @replicated.command
    def add(self, name: str, arguments: int = 1, *, method: bool = False) -> int:
        self.names.append(name)
        return self.count()

    @replicated.query
    def count(self) -> int:
        return len(self.names)


def test_call_is_a_value_with_the_name_and_the_arguments_of_its_method() -> None:
    call = Names.add("anna", method=True)
    assert (isinstance(call, zc.Command), isinstance(Names.count(), zc.Query)) == (True, True)
    assert (call.name, call.arguments) == ("add", {"name": "anna", "arguments": 1, "method": True})
    assert repr(call) == "Names.add(name='anna', method=True)"
    assert call == copy.deepcopy(call) == pickle.loads(pickle.dumps(call)) != Names.add("anna")


def test_call_that_is_used_as_a_result_says_to_send_it() -> None:
    with pytest.raises(TypeError, match=r"Names.count\(\) is only a call.*client.query"):
        bool(Names.count())


def test_missing_argument_is_named_when_the_call_is_made() -> None:
    with pytest.raises(TypeError, match=r"Seats.hold\(\) missing 1 required positional argument: 'customer'"):
        Seats.hold("A1")


def test_methods_are_ordinary_ones_on_an_instance_which_has_no_context() -> None:
    assert Names().add("anna") == 1
    with pytest.raises(RuntimeError, match=r"self.timers .*Cluster\(Seats\)"):
        Seats().hold("A1", "anna")
    with pytest.raises(RuntimeError, match=r"self.db .*Cluster\(Jobs\)"):
        example("jobs").Jobs().ready()


def test_log_holds_only_the_name_of_the_method_and_the_arguments_that_differ_from_their_defaults() -> None:
    types: Any = zc.Application(Names).types
    assert types.encode_request(Names.add("a")) == b"\xa1\x63add\xa1\x64name\x61a"


@pytest.mark.parametrize("decorator", [dataclass, dataclass(slots=True), attrs.define])
def test_keywords_and_super_survive_a_decorator_that_makes_the_class_again(decorator: Any) -> None:
    @decorator
    class Base(replicated.Replicated):
        total: int = 0

        @replicated.command
        def add(self, number: int) -> int:
            self.total += number
            return self.total

    @decorator
    class Doubling(Base, name="double"):
        @replicated.command
        def add(self, number: int) -> int:
            return super().add(2 * number)

    assert (zc.Application(Base).name, zc.Application(Doubling).name) == ("Base", "double")
    with Cluster(Doubling, 1) as cluster:
        assert [cluster.propose(kind.add(1)) for kind in (Doubling, Base)] == [2, 4]


def test_error_after_a_rename_says_which_name_to_write() -> None:
    with Cluster(Names, 1) as cluster:
        with pytest.raises(WrongApplication, match="give it name='Names'"):
            cluster.restart(1, type("Renamed", (Names,), {}))
        cluster.restart(1, type("Renamed", (Names,), {}, name="Names"))
        assert cluster.propose(Names.add("anna")) == 1


def define(source: str, monkeypatch: pytest.MonkeyPatch) -> Any:
    module = ModuleType("defined")
    monkeypatch.setitem(sys.modules, "defined", module)
    exec(compile(HEAD + textwrap.dedent(source), "defined", "exec", dont_inherit=True), vars(module))
    return module


@pytest.mark.parametrize(
    ("body", "text"),
    [
        ("@replicated.command\nasync def f(self) -> None: ...", "App.f must not be async"),
        ("@replicated.query\ndef f(self) -> list: yield", "must not be a generator"),
        ("@replicated.command\ndef f(self, a) -> None: ...", "needs a type for its parameter a"),
        ("@replicated.command\ndef f(self): ...", "needs a type for its result"),
        ("@replicated.command\ndef f(self, *a: int) -> None: ...", "cannot have the variadic positional parameter a"),
        ("@replicated.command\ndef f(self, a: list = []) -> None: ...", "mutable default for a"),
        ("@replicated.command\ndef f(a: int) -> None: ...", "must have self"),
        ("@replicated.command\n@staticmethod\ndef f() -> None: ...", "must be a plain method"),
        ("@staticmethod\n@replicated.command\ndef f(self) -> None: ...", "outermost decorator"),
        ("@replicated.command\ndef f(self, a: object) -> None: ...", "a type of App.f cannot be replicated: f.a"),
        ("@replicated.query\ndef f(self) -> 'Missing': ...", "annotations of App.f cannot be resolved"),
        ("@replicated.task(cron='0 2 * * *')\n@staticmethod\ndef f() -> None: ...", "a task cannot have a schedule"),
        ("@replicated.task(retries=3)\n@staticmethod\ndef f() -> None: ...", "unknown keyword retries"),
        ("def timers(self): ...", "App.timers would hide self.timers"),
        ("context: int = 0", "App.context would hide self.context"),
        ("count: int", "App.count needs a default"),
        ("count = 0", "App.count needs an annotation"),
        ("count: int = field(default=0, init=False)", "App.count would not be saved"),
        ("@functools.cached_property\ndef f(self): ...", "not replicated"),
    ],
)
def test_mistake_in_the_body_of_a_class_is_named(body: str, text: str, monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(TypeError, match=text):
        Cluster(
            define(f"@dataclass\nclass App(replicated.Replicated):\n{textwrap.indent(body, '  ')}", monkeypatch).App
        )


@pytest.mark.parametrize(
    ("source", "text"),
    [
        ("class App(replicated.Replicated): a: int = 0", "App needs the decorator @dataclass"),
        ("@dataclass\nclass A(replicated.Replicated): ...\nclass App(A): a: int = 0", "App.a would not be saved"),
        ("class App(replicated.Replicated, pydantic.BaseModel): ...", "App cannot be a BaseModel"),
        ("class App(replicated.Replicated, nmae='a'): ...", "unknown keyword nmae"),
        ("class App(replicated.Replicated, name='a b'): ...", "the name of App"),
        ("@dataclass\nclass A(replicated.Replicated): ...\nApp = A()", "pass the class A, not an instance"),
        ("class App(ReplicatedDatabase): a: int = 0", "App.a would not be replicated"),
        ("class App(ReplicatedDatabase):\n  def db(self): ...", "would hide self.db"),
        ("class App(ReplicatedDatabase): migrations = {1: 'BEGIN'}", "the migration 1 of App: delete line 1"),
        ("class App(ReplicatedDatabase): migrations = {'_zconsensus_verdict': ''}", "the name of a migration of App"),
        ("class App(ReplicatedDatabase):\n  def _check(self): ...", "App._check has a name that is reserved"),
        ("class App(ReplicatedDatabase, version=2): pass", "App has the unknown keyword version"),
        ("class App(ReplicatedDatabase): migrations = ['']", "App.migrations must be a dict by name"),
        ("class App(ReplicatedDatabase): migrations = {1: '', '1': 'DROP TABLE t'}", "two different migrations"),
        (f"from {__name__} import Names\nclass App(Names):\n  def add(self): ...", "needs the same decorator"),
    ],
)
def test_mistake_in_a_class_is_named(source: str, text: str, monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(TypeError, match=text):
        Cluster(define(source, monkeypatch).App)


def test_call_that_a_method_makes_and_drops_is_named() -> None:
    @dataclass
    class Direct(Names):
        @replicated.command
        def add_all(self, names: list[str]) -> None:
            for name in names:
                Names.add(name)

    @dataclass
    class InHelper(Names):
        def _add(self) -> None:
            InHelper.add("anna")

    for kind, place in ((Direct, "Direct.add_all, Names"), (InHelper, "InHelper._add, InHelper")):
        with pytest.raises(TypeError, match=rf"in {place}.add\(...\) only makes a call.*self.add"):
            zc.Application(kind)


def test_command_can_call_the_plain_method_that_it_overrides_by_its_class() -> None:
    class Plain:
        def reset(self) -> None:
            pass

    @dataclass
    class App(Plain, replicated.Replicated):
        @replicated.command
        def reset(self) -> None:
            Plain.reset(self)

    with Cluster(App, 1) as cluster:
        cluster.propose(App.reset())


def test_application_refuses_arguments_that_a_class_declares_itself() -> None:
    options: Any = {"name": "other", "version": 2}
    with pytest.raises(TypeError, match="name and version cannot be given for a class"):
        zc.Application(Names, **options)


def test_dataclasses_of_pydantic_work_as_arguments_results_and_state(monkeypatch: pytest.MonkeyPatch) -> None:
    source = """
        @pydantic.dataclasses.dataclass
        class Item:
            name: str = pydantic.Field(min_length=1)
            count: pydantic.PositiveInt = 1
            tags: list[str] = pydantic.Field(default_factory=list)

        @dataclass
        class App(replicated.Replicated):
            items: list[Item] = field(default_factory=list)

            @replicated.command
            def add(self, item: Item) -> list[Item]:
                self.items.append(item)
                return self.items
    """
    module = define(source, monkeypatch)
    items = [module.Item(name="tea", count=2, tags=["hot"]), module.Item(name="milk")]
    with Cluster(module.App, 1) as cluster:
        cluster.propose(module.App.add(items[0]))
        cluster.restart(1)
        assert cluster.propose(module.App.add(items[1])) == items


def test_importing_a_class_and_making_its_calls_loads_neither_the_node_nor_twisted_nor_apsw() -> None:
    program = (
        "import sys, jobs, seats; jobs.Jobs.claim(); seats.Seats.hold('A1', 'anna');"
        "print([name for name in ('twisted', 'apsw', 'zlayer_consensus.node') if name in sys.modules])"
    )
    assert (
        subprocess.check_output([sys.executable, "-c", program], cwd=EXAMPLES / "contrib" / "classes", text=True)
        == "[]\n"
    )
