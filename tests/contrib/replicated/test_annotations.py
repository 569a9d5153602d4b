"""Tests for ordinary annotations, which Python evaluates at once, keeps as text, or from 3.14 on evaluates later."""

from __future__ import annotations

import dataclasses
import datetime as dt
import re
import sys
import textwrap
from collections.abc import Callable
from types import ModuleType
from typing import Any

import pytest

import zlayer_consensus as zc
from zlayer_consensus.testing import Cluster

HEAD = """
import attrs
from dataclasses import dataclass, field
from datetime import date
from typing import ClassVar, Final, Generic, NamedTuple, TypeVar
import zlayer_consensus as zc
from zlayer_consensus.contrib import replicated
from zlayer_consensus.contrib.replicated.sqlite import ReplicatedDatabase

T = TypeVar("T")
"""
AS_TEXT = "from __future__ import annotations"
Define = Callable[[str], Any]
is_deferred = sys.version_info >= (3, 14)
needs_later_evaluation = pytest.mark.parametrize("define", [AS_TEXT, *[""] * is_deferred], indirect=True)


@pytest.fixture(params=[AS_TEXT, ""])
def define(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Define:
    def run(source: str) -> ModuleType:
        module = ModuleType("defined")
        monkeypatch.setitem(sys.modules, "defined", module)
        text = request.param + HEAD + textwrap.dedent(source)
        exec(compile(text, "defined", "exec", dont_inherit=True), vars(module))
        return module

    return run


@needs_later_evaluation
@pytest.mark.parametrize("constant", ["", "LIMIT: Final = 3"])
def test_types_may_be_defined_further_down_and_unused_ones_not_at_all(define: Define, constant: str) -> None:
    module = define(f"""
        def migrate(data: OnlyForTypeCheckers) -> None: ...

        @dataclass
        class App(replicated.Replicated):
            migrations: ClassVar[OnlyForTypeCheckers] = {{"first": migrate}}
            {constant}
            items: list[Item] = field(default_factory=list)

            @replicated.command
            def add(self, item: Item) -> list[Item]:
                self.items.append(item)
                return self.items

        @dataclass
        class Item:
            place: Place
            logger: ClassVar[OnlyForTypeCheckers]

        class Place(NamedTuple):
            inside: Place | None = None
    """)
    item = module.Item(module.Place(module.Place()))
    with Cluster(module.App, 1) as cluster:
        assert cluster.propose(module.App.add(item)) == [item]


@needs_later_evaluation
@pytest.mark.parametrize("body", ["a: Missing = 0", "@replicated.query\n  def a(self) -> list[Missing]: ..."])
def test_type_that_is_never_defined_is_named(define: Define, body: str) -> None:
    module = define(f"@dataclass\nclass App(replicated.Replicated):\n  {body}")
    with pytest.raises(TypeError, match=r"App.*'Missing' is not defined"):
        Cluster(module.App)


@pytest.mark.parametrize("decorator", ["dataclass", "dataclass(slots=True)", "attrs.define"])
def test_method_does_not_hide_the_type_that_has_its_name(define: Define, decorator: str) -> None:
    module = define(f"""
        @{decorator}
        class App(replicated.Replicated):
            Days = list[date]
            days: list[date] | None = None
            last: date = date.min

            @replicated.command
            def set(self, days: Days, but: set[date]) -> date:
                self.days = [each for each in days if each not in but]
                return self.last

            @replicated.query
            def list(self) -> list[date] | None:
                return self.days

            def date(self): ...
    """)
    with Cluster(module.App, 1) as cluster:
        assert cluster.propose(module.App.set([dt.date.min, dt.date.max], {dt.date.min})) == dt.date.min
        assert cluster.query(module.App.list()) == [dt.date.max]


QUEUE = """
    @dataclass
    class Job:
        name: str

    @dataclass
    class Queue(replicated.Replicated, Generic[T]):
        items: list[T] = field(default_factory=list)

        @replicated.command
        def put(self, item: T) -> list[T]:
            self.items.append(item)
            return self.items

        @replicated.command
        def put_later(self, item: T) -> None:
            self.timers.set(Queue.put(item), after=1)

    @dataclass
    class Labelled(Queue[tuple[T, Job]], Generic[T]):
        label: T | None = None

    @dataclass
    class App(Queue[Job]): ...

    @dataclass
    class Subclass(App): ...

    @dataclass
    class Numbered(Labelled[int]): ...
"""


WITH_TYPE_PARAMETERS = re.sub(r"(\w+)\((.*), Generic\[T]\)", r"\1[T](\2)", QUEUE)


@pytest.mark.parametrize("source", [QUEUE, *[WITH_TYPE_PARAMETERS] * (sys.version_info >= (3, 12))], ids=len)
def test_generic_base_gets_the_types_that_its_subclass_names(define: Define, source: str) -> None:
    module = define(source)
    job = module.Job("print")
    for kind, item in ((module.App, job), (module.Subclass, job), (module.Numbered, (1, job)), (module.Queue, 1.5)):
        with Cluster(kind, 1) as cluster:
            cluster.propose(kind.put_later(item))
            cluster.advance(2)
            assert cluster.propose(kind.put(item)) == [item, item]
            with pytest.raises(zc.ConversionError):
                cluster.propose(kind.put(job if kind is module.Queue else "text"))


@pytest.mark.parametrize(
    "head",
    [
        "class App(ReplicatedDatabase)",
        "@dataclass\nclass App(replicated.Replicated)",
        "@dataclass(slots=True)\nclass App(replicated.Replicated)",
        "@attrs.define\nclass App(replicated.Replicated)",
    ],
)
def test_constant_with_final_is_no_field_so_a_release_can_change_it(define: Define, head: str) -> None:
    query = "@replicated.query\n  def limits(self) -> list[int]: return [self.LIMIT, App._MOST]"
    old, new = (define(f"{head}:\n  LIMIT: Final = {n}\n  _MOST: Final[int] = {n}\n  {query}").App for n in (3, 4))
    with Cluster(old, 1) as cluster:
        assert cluster.query(old.limits()) == [3, 3]
        cluster.restart(1, new)
        assert cluster.query(new.limits()) == [4, 4]


def test_field_in_lower_case_can_be_final(define: Define) -> None:
    app = define(
        "@dataclass\nclass App(replicated.Replicated):\n  LIMIT: Final = 3\n  first: Final[date] = date.min"
    ).App
    assert [each.name for each in dataclasses.fields(app)] == ["first"]
    with Cluster(app, 1):
        pass
