"""What Python programmers do with collections and objects, and classes on which to do it.

A habit is one or more calls, separated by `` ;; ``. Each gives its result to ``r``.
"""

# ruff: noqa: F401, E501, RUF009 - the habits use the imports, each is one line, and default() makes a factory

from __future__ import annotations

import bisect
import collections
import copy
import enum
import functools
import heapq
import http
import itertools
import json
import marshal
import operator
import pickle
import pprint
import random
import string
import sys
import typing
from collections import ChainMap, Counter, OrderedDict, defaultdict, deque
from dataclasses import asdict, astuple, dataclass, field, replace
from datetime import UTC, datetime, timedelta, timezone
from decimal import Decimal
from types import MappingProxyType
from typing import Any, NamedTuple
from urllib.parse import urlencode

import attrs
import cbor2
import msgspec
import pydantic
import yaml

from ._kit import Scripted

NOON = datetime(2026, 1, 1, 12, tzinfo=UTC)
EAST = timezone(timedelta(hours=2))
NAMED = timezone(timedelta(hours=2), "named")
KEPT: list[Any] = []
Color = enum.Enum("Color", "RED BLUE")
Name = enum.StrEnum("Name", "A B")


@dataclass
class Item:
    n: int = 0
    tags: list[str] = field(default_factory=list)


@dataclass(frozen=True)
class Point:
    x: int
    y: float = 0.0


@dataclass(frozen=True)
class Labelled:
    x: int
    label: str = field(default="", compare=False)


class Pair(NamedTuple):
    a: int
    b: str = ""


@dataclass
class Checked:
    n: int

    def __post_init__(self) -> None:
        if self.n < 0:
            raise ValueError("negative")


@dataclass
class Derived:
    n: int

    @property
    def square(self) -> int:
        return self.n**2


@dataclass
class Hidden:
    n: int
    hits: int = field(default=0, kw_only=True)


@attrs.define
class Validated:
    n: int = attrs.field(validator=attrs.validators.ge(0))
    _notes: list[str] = attrs.Factory(list)


@pydantic.dataclasses.dataclass
class Model:
    n: int = pydantic.Field(ge=0)


@dataclass(slots=True)
class Slotted:
    n: int


@dataclass
class Tree:
    children: list[Tree] = field(default_factory=list)
    best: tuple[int, Item] | None = None
    seen: dict[str, deque[set[int]]] = field(default_factory=dict)
    leaf: Item | Slotted | int = 0


def default(value: Any) -> Any:
    return field(default_factory=lambda: copy.deepcopy(value))


@dataclass
class Base(Scripted):
    n: int = 0

    def bump(self) -> None:
        self.n += 1


@dataclass
class State(Base):
    d: dict[str, Item] = default({"b": Item(2), "a": Item(1), "c": Item(3)})
    e: dict[str, Item] = default({})
    i: dict[str, int] = default({"b": 2, "a": 1})
    g: dict[str, list[int]] = default({"a": [1]})
    dd: dict[str, dict[str, int]] = default({"a": {"x": 1}})
    k: dict[int, str] = default({1: "one"})
    fl: dict[float, float] = default({1.0: 0.0})
    dec: dict[Decimal, Decimal] = default({Decimal("1.0"): Decimal("2.50")})
    at: dict[datetime, datetime] = default({NOON: NOON})
    tu: dict[tuple[str, int], int] = default({("a", 1): 1})
    fz: dict[frozenset[int], int] = default({frozenset([1, 2]): 1})
    en: dict[Color, int] = default({Color.RED: 1})
    na: dict[Name, int] = default({Name.A: 1})
    pt: dict[Point, int] = default({Point(1): 1})
    la: dict[Labelled, int] = default({Labelled(1, "one"): 1})
    pa: dict[Pair, int] = default({Pair(1): 1})
    c: Counter[str] = default(Counter(a=2, b=1))
    ns: list[int] = default([1, 3, 5])
    li: list[Item] = default([Item(1)])
    s: set[int] = default({1, 2})
    ps: set[Point] = default({Point(1)})
    q: deque[int] = default(deque([1, 2], maxlen=3))
    one: Item | None = None
    anything: Any = None
    history: list[dict[str, int]] = default([])
    trees: list[Tree] = default([Tree([Tree()], (1, Item()), {"a": deque([{1}], 2)}, Item())])
    x: dict[str, Checked | Derived | Hidden | Validated | Model | Slotted] = default(
        {"c": Checked(1), "d": Derived(2), "h": Hidden(1), "v": Validated(1), "m": Model(n=1), "s": Slotted(1)}
    )

    @property
    def twice(self) -> int:
        return self.n * 2

    @twice.setter
    def twice(self, value: int) -> None:
        self.n = value // 2

    def bump(self) -> None:
        super().bump()


@dataclass(slots=True)
class WithSlots(Scripted):
    n: int = 0
    i: dict[str, int] = default({"a": 1})


@dataclass(frozen=True)
class Frozen(Scripted):
    n: int = 0
    i: dict[str, int] = default({"a": 1})


@attrs.define
class WithAttrs(Scripted):
    n: int = attrs.field(default=0, validator=attrs.validators.ge(0))
    i: dict[str, int] = attrs.Factory(lambda: {"a": 1})


@pydantic.dataclasses.dataclass
class WithPydantic(Scripted):
    n: int = 0
    i: dict[str, int] = default({"a": 1})


@dataclass
class Seeded(Scripted):
    n: int = 0
    i: dict[str, int] = default({})

    def __post_init__(self) -> None:
        self.i.setdefault("a", 1)


KINDS_OF_CLASS = [WithSlots, Frozen, WithAttrs, WithPydantic, Seeded]
ON_EACH_KIND = [
    "self.n += 1; self.i['z'] = 1 ;; r = self.n, self.i",
    "self.i['a'] += 1; self.n = -1",
    "self.i['a'] += 1 ;; r = self, self == copy.deepcopy(self), copy.copy(self).n",
    "v = self.i; self.n = 2; v['z'] = 1",
    "self.i = {'q': 1}",
]

AS_IN_PYTHON = [
    # Items
    "self.d['a'].n += 1; self.d['a'].tags.append('x')",
    "x = self.d['a']; y = self.d.get('a'); x.n = 9; r = x is y, y.n",
    "v = self.d; v['z'] = x = Item(); x.n = 4",
    "for x in self.d.values(): x.n += 1",
    "for k, x in self.d.items(): self.d[k] = replace(x, n=7)",
    "self.g.setdefault('z', []).append(1); self.g.setdefault('a', []).append(2); self.g['a'] += [3]",
    "self.dd['a']['y'] = 2; self.dd.setdefault('b', {})['z'] = 1",
    "vars(self.d['a'])['n'] = 5",
    "r = type(self.d['a']) is Item, self.d['a'] == Item(1), Item(1) in self.li",
    "match self.d['a']:\n case Item(n=x): r = x",
    "self.x['c'].n = 5; self.x['v'].n = 5; self.x['v']._notes.append('x'); self.x['m'].n = 5; self.x['s'].n = 5",
    "r = list(self.x.values()), attrs.evolve(self.x['v'], n=2), copy.copy(self.x['s'])",
    "t = self.trees[0]; t.children[0].children.append(Tree()); t.best[1].n += 1; t.seen['a'][0].add(2); t.leaf.n += 1; r = t",
    "self.one = Item() ;; self.one.tags.append('x')",
    "self.anything = {'a': [1]} ;; self.anything['a'].append(2)",
    # Objects that move, or are in two places for a while
    "self.e['a'] = self.d.pop('a'); self.e['a'].n = 5",
    "x = self.d['a']; del self.d['a']; x.n = 8; self.e['k'] = x",
    "x = self.li.pop(); self.e['k'] = x; x.n = 8",
    "self.d['a'], self.d['b'] = self.d['b'], self.d['a']",
    "self.d, self.e = self.e, self.d; self.e['a'].n = 6",
    "self.e = self.d; self.d = {}",
    "self.e = self.d; self.e['a'].n = 6; self.d['z'] = Item()",
    "self.e['a'] = self.one = self.d['a']; self.li.append(self.one); self.one.n = 6",
    "self.e = dict(self.d); self.d.clear(); self.d['n'] = Item()",
    "self.history.append(self.i); self.i['late'] = 1; self.i = {}",
    "self.history.append(self.i.copy()); self.i['a'] = 5",
    "self.anything = [self.i, self.ns, self.s, self.q, self.c]; self.ns.append(7)",
    "self.g['n'] = self.ns; self.ns = []",
    "old = self.d; self.d = {}; old['a'].n = 4; self.d = old",
    # Dicts
    "self.d = {k: v for k, v in self.d.items() if v.n > 1}",
    "self.d = dict(sorted(self.d.items())); self.d['a'].n = 0",
    "self.i['b'] = self.i.pop('b') ;; r = list(self.i), next(iter(self.i)), list(reversed(self.i.items())), list(reversed(self.i.values())), list(reversed(self.i.keys()))",
    "r = self.i.popitem(), self.i.popitem() ;; r = self.i.popitem()",
    "r = self.i.pop('no', None) ;; self.i.pop('no') ",
    "r = self.i['no']",
    "del self.i['no']",
    "self.i.update({'z': 1}, y=2); self.i.update([('a', 7)]); self.i.update(self.i)",
    "r = sorted(self.i, key=self.i.get), max(self.d.values(), key=lambda x: x.n); r[1].n = 0",
    "r = dict(self.i), {**self.i}, (lambda **k: k)(**self.i), OrderedDict(self.i), Counter(self.i), dict.fromkeys(self.i), sorted(set(self.i))",
    "r = self.i | {'z': 1}, {'z': 1} | self.i, self.i | self.i; self.i |= {'y': 2}",
    "x = self.dd['a']; x |= self.i",
    "r = self.i == {'a': 1, 'b': 2}, {'a': 1, 'b': 2} == self.i, self.e == {}, {} != self.e, self.d == self.e, bool(self.e), [self.e] == [{}], self.e == []",
    "r = OrderedDict(self.i) == self.i, self.i == OrderedDict(self.i), defaultdict(int, self.i) == self.i, Counter(self.i) == self.i",
    "r = defaultdict(int) | self.i, OrderedDict() | self.i",
    "r = self.i.keys() & {'a'}, self.i.keys() - ['a'], self.i.items() == {'b': 2, 'a': 1}.items(), {'a': 0}.keys() <= self.i.keys(), ('a', 1) in self.i.items(), 2 in self.i.values(), 5 in self.i.items()",
    "r = str(self.i), f'{self.d}', '%(a)s' % self.i, '{a}'.format_map(self.i), urlencode(self.i), string.Template('$a').substitute(self.i)",
    "r = str(self.i.keys()), str(self.i.values()), str(self.i.items())",
    "r = isinstance(self.d, dict), isinstance(self.d, collections.abc.MutableMapping), isinstance(self.c, Counter), isinstance(self.ns, list), isinstance(self.s, collections.abc.Set)",
    "r = isinstance(self.s, typing.AbstractSet), isinstance(self.s, typing.MutableSet)",
    "r = type(self.i)(a=1), self.i.fromkeys('a'), type(self.ns)('ab')",
    "match self.i:\n case {'a': x, **rest}: r = x, rest",
    "match self.i:\n case dict(): r = 1",
    "r = dict(ChainMap(self.i, {'z': 1})), dict(MappingProxyType(self.i)), operator.itemgetter('a')(self.i), eval('a + b', {}, self.i)",
    "for k in self.i: del self.i[k]",
    "for k in self.i: self.i[k + 'x'] = 1",
    "for k in self.i: self.i.clear()",
    "for k in list(self.i): del self.i[k]",
    "while self.d: del self.d[next(iter(self.d))]; r = list(self.d)",
    "v = self.i.keys(); self.i['z'] = 1; r = list(v), len(v)",
    "r = self.i.no_such_method",
    "r = hash(self.i)",
    # Keys
    "r = self.k[1.0], self.k[True], self.k[Decimal(1)], None in self.k, self.k.get('1'); self.k[True] = 'x' ;; r = list(self.k)",
    "self.k[Decimal(1)] = 'y'; del self.k[1.0]",
    "r = [] in self.k",
    "r = [] in self.pt",
    "self.k[1 << 70] = 'x' ;; r = self.k[1 << 70]",
    "self.fl[1] = -0.0; self.fl[2] = 1; self.fl[0.0] = 1.0; self.fl[-0.0] = 2.0 ;; r = self.fl",
    "self.fl = {1: 0.0}",
    "self.dec[Decimal('1.00')] = Decimal('2.5') ;; r = self.dec, self.dec[1]",
    "self.at[NOON.astimezone(NAMED)] = NOON.astimezone(EAST) ;; r = self.at",
    "self.tu['a', 1.0] += 1; self.tu['b', 2] = 1; self.fz[frozenset([2, 1])] += 1; self.fz[frozenset()] = 1",
    "self.en[Color.BLUE] = 2; self.en[Color.RED] += 1 ;; r = list(reversed(self.en)), 1 in self.en, None in self.en; del self.en[Color.RED]",
    "self.pt[Point(1)] += 1; self.pt[Point(1, 0)] += 1; self.pt[Point(1.0)] += 1; self.pt[Point(2, 1)] = 1 ;; r = self.pt[Point(2, 1.0)]",
    "self.i[Name.A] = 7; self.na['a'] += 1; r = self.i[Name.A], 'b' in self.na",
    "self.la[Labelled(1, 'other')] += 1; self.pa[1, ''] += 1; self.pa[Pair(1)] += 1",
    # Counters
    "self.c['z'] += 1; self.c.update('aab'); self.c.subtract(b=9); r = self.c['no'], self.c.most_common(2), self.c.total(), +self.c, -self.c, sorted(self.c.elements()), 'no' in self.c, self.c.get('no'), ('no', 0) in self.c.items()",
    "self.c += Counter(z=1); self.c -= Counter(a=2); del self.c['no']; r = self.c + self.c, self.c | Counter(q=1), Counter(q=1) | self.c, Counter(q=1) - self.c, self.c == Counter(b=1, z=1, y=0), Counter(b=1, z=1) == self.c, self.c <= self.c",
    "self.c.clear(); self.c.update({'k': 2}); self.c |= Counter(k=1, m=1); self.c &= Counter(k=1) ;; r = self.c",
    "try: self.c.update('a' * (1 // n) for n in (1, 1, 0))\nexcept ZeroDivisionError: r = self.c",
    "try: self.c.subtract('a' * (1 // n) for n in (1, 1, 0))\nexcept ZeroDivisionError: r = self.c",
    "try: self.s.difference_update(1 // n for n in (1, 0))\nexcept ZeroDivisionError: r = self.s",
    "self.c.update(self.c); self.c.update(); self.s.difference_update([7], self.s)",
    "x = y = Counter(); x += self.c; x |= self.c; r = y",
    # Lists
    "self.ns.append(7); self.ns.insert(0, 0); self.ns += [8]; r = self.ns.pop(), self.ns.pop(0), self.ns[-1], self.ns[1:], self.ns[::-1]",
    "self.ns[0] = 9; self.ns[-1] += 1; self.ns.insert(1, 4); self.ns.remove(3); self.ns.reverse()",
    "self.ns[1:2] = [7, 8]; del self.ns[::2] ;; self.ns[:] = self.ns; self.ns *= 2 ;; del self.ns[:1]; del self.ns[-1:]; del self.ns[5:]",
    "self.ns.extend(self.ns); self.ns = self.ns[-4:] ;; del self.ns[:] ;; self.ns.pop()",
    "r = self.ns[3]",
    "r = self.ns['a']",
    "self.ns.remove(2)",
    "r = self.ns.index(3), self.ns.index(5, -1), self.ns.count(1), 3 in self.ns, self.ns + [1], self.ns * 2, 2 * self.ns, self.ns < [2], [2] > self.ns, self.ns == [1, 3, 5], self.ns == (1, 3, 5)",
    "for x in self.ns: self.ns.remove(x)",
    "for x in reversed(self.ns): self.ns.pop()",
    "match self.ns:\n case [first, *rest]: r = first, rest",
    "bisect.insort(self.ns, 4); self.ns.sort(reverse=True); del self.ns[0]; random.Random(1).shuffle(self.ns)",
    "self.li[0].n += 1; self.li += [Item(5), Item(0)]; self.li.sort(key=lambda x: x.n)",
    "x = self.g['a']; x += self.ns; x += self.q",
    "self.n += 1; heapq.heappush(self.ns, 0); r = heapq.heappop(self.ns), heapq.heappop(self.ns); heapq.heappush(self.g['a'], 0)",
    "r = [0] + self.ns, json.dumps(self.ns), msgspec.json.encode(self.ns), list.pop(self.ns)",
    "r = json.dumps(self.ns, default=str)",
    # Sets
    "self.s |= {5}; self.s.discard(1); self.s.discard(9); self.s.add(2); r = self.s & {2}, self.s - {2}, self.s ^ {2}, self.s | {3}",
    "self.s -= {1}; self.s ^= {2, 3}; self.s &= {3, 4}; self.s.update([1], [2]); self.s.difference_update([3]); self.s.intersection_update([1, 2], [1])",
    "r = self.s == {1, 2}, {1} < self.s, self.s >= {1}, self.s.issubset([1]), self.s.isdisjoint([3]), self.s.union([3]), self.s.intersection(), {1} in self.s",
    "r = {self.s.pop(), self.s.pop()} ;; self.s.pop()",
    "self.s.remove(9)",
    "self.s |= [1]",
    "self.s |= self.k.keys(); self.s -= self.s",
    "x = y = {7}; x |= self.s; x -= self.s & {1}; r = y, {1, 9} & self.s, {1, 9} - self.s",
    "for x in self.s: self.s.add(x + 10)",
    "self.ps.add(Point(2)); self.ps.remove(Point(1)) ;; r = Point(2) in self.ps, list(self.ps)",
    "self.s = {2, 3} ;; self.s = set()",
    # Deques
    "self.q.extend([3, 4]) ;; self.q.append(5); r = self.q.popleft(), self.q.maxlen",
    "self.q.append(self.q.popleft()); r = len(self.q), self.q[0], list(self.q), self.q == deque([2, 1]), deque([2, 1]) == self.q, isinstance(self.q, deque)",
    "self.q += [7, 8]; self.q.appendleft(0); x = y = deque(); x += self.q; r = y, copy.deepcopy(self.q), self.q + self.q",
    "self.q.extendleft([7, 8]); self.q.rotate(); r = list(reversed(self.q)) ;; self.q.rotate(-1) ;; self.q.insert(1, 1)",
    "self.q.clear() ;; self.q.popleft()",
    "for x in self.q: self.q.append(x)",
    "r = self.q[:1]",
    "r = deque([0]) + self.q, list(itertools.islice(self.q, 1))",
    "self.q = deque(x for x in self.q if x > 1) ;; self.q = deque(maxlen=0) ;; self.q.append(1); self.q.appendleft(1); r = self.q",
    # The instance
    "self.twice = 8; self.bump(); r = self.twice",
    "r = list(vars(self))[:2]; vars(self)['n'] = 3; setattr(self, 'n', getattr(self, 'n') + 1)",
    "r = isinstance(self, State), self.__class__ is State, type(self).__name__, type(self)().n, hasattr(self, 'no')",
    "r = replace(self, n=5).n, self == replace(self), repr(self)[:60]",
    "x = copy.deepcopy(self); x.d['a'].n = 9; x.n = 3; r = self.d['a'].n, x.n",
    "copy.copy(self).i['z'] = 1",
    "r = copy.copy(self.i), copy.deepcopy(self.d), pickle.loads(pickle.dumps(self.d)); copy.copy(self.d)['a'].n = 7",
    "r = pickle.loads(pickle.dumps(self)).d",
    "self.pt = self.la = {}; r = asdict(self)['i'], astuple(self)[3], asdict(copy.deepcopy(self))['d']",
    "self.n += 1; self.d['a'].n = 7; del self.i['b']; self.ns.append(1); self.s.clear(); 1 / 0",
    # Libraries
    "r = json.dumps(dict(self.i)), json.dumps(self.dd['a'])",
    "r = json.dumps([self.i, self.c], default=dict)",
    "r = json.dumps([self.s, self.q, self.ns], default=list), json.dumps([self.s, self.q, self.ns], default=repr)",
    "r = pydantic.TypeAdapter(dict[str, int]).validate_python(self.i), cbor2.loads(cbor2.dumps(self.i))",
]

RAISING = {
    "r = json.dumps(self.i)": "write dict(self.i)",
    "r = json.dumps({'i': self.i}, default=str)": "write dict(self.i)",
    "r = json.dumps({'i': self.i}, default=list)": "write dict(self.i)",
    "r = json.dumps({'c': self.c}, default=lambda each: sorted(each))": "write Counter(self.c)",
    "r = json.dumps({'i': self.i}, default=lambda each: [str(key) for key in each])": "write dict(self.i)",
    "r = json.dumps({'i': self.i}, default=lambda each: str(each))": "write dict(self.i)",
    "r = json.dumps({'i': self.i}, default=repr)": "write dict(self.i)",
    "r = msgspec.json.encode(self.i)": "write dict(self.i)",
    "r = marshal.dumps(self.i)": "write dict(self.i)",
    "r = yaml.safe_dump(self.i)": "write dict(self.i)",
    "r = pydantic.TypeAdapter(dict[str, int]).dump_json(self.i, warnings=False)": "write dict(self.i)",
    "r = dict.get(self.i, 'a')": "write dict(self.i)",
    "dict.__setitem__(self.i, 'z', 1)": "write dict(self.i)",
    "self.typo = 1": "State.typo is not a field",
    "vars(self)['typo'] = 1": "State.typo is not a field",
    "self.d['a'].typo = 1": "d['a'].typo: it is not a field",
    "self.n = 'text'": "n: expected int, got str",
    "self.i = []": "i: expected dict, got list",
    "self.i = defaultdict(int)": "i: expected dict, got defaultdict",
    "self.ns[0] = True": "ns[0]: expected int, got bool",
    "self.q.append('x')": "q[2]: expected int, got str",
    "self.s.add('x')": "s, in a key: expected int, got str",
    "self.k[2.0] = 'x'": "k, in a key: expected int, got float",
    "self.k[http.HTTPStatus.OK] = 'x'": "k, in a key: expected int, got HTTPStatus",
    "self.fl[float('nan')] = 1.0": "could never be found again",
    "self.at[NOON] = NOON.replace(tzinfo=None, fold=1)": "needs an offset from UTC",
    "self.x['c'].n = -1": "x['c']: the constructor of Checked raised ValueError: negative",
    "self.anything = x = []; x.append(x)": "or in itself",
    "KEPT[:] = [self.d] ;; KEPT[0]['z'] = Item()": "valid only during the call",
    "KEPT[:] = [iter(self.ns)] ;; next(KEPT[0])": "valid only during the call",
    "KEPT[:] = [self] ;; KEPT[0].n = 5": "valid only during the call",
}
"""Habits that work in Python, and the text of the error that they get."""

DIFFERENT = {
    "r = type(self.d) is dict, type(self) is State": "(False, False)",
    "r = attrs.asdict(attrs.make_class('Report', ['x'])(self.x))['x']['v']": "Validated(n=1, _notes=[])",
    "r = pprint.pformat(self.i)": "\"{'b': 2, 'a': 1}\"",
    "self.e['a'] = self.d['a'] ;; self.e['a'].n = 9 ;; r = self.d['a'].n": "1",
    "self.g = dict.fromkeys('xy', []) ;; self.g['x'].append(1) ;; r = self.g": "{'x': [1], 'y': []}",
    "KEPT[:] = [self.d['a']] ;; KEPT[0].n = 9 ;; r = self.d['a'].n": "1",
    "KEPT[:] = [1]; self.ns = KEPT ;; KEPT.append(2) ;; r = self.ns": "[1]",
    "self.s.add(0) ;; r = list(self.s)": "[1, 2, 0]",
    "KEPT.clear() ;; KEPT.append(1); heapq.heapify(self.ns); r = KEPT": "[1, 1]",
    "try: heapq.heapify(self.ns)\nexcept TypeError: r = 'caught'": "'caught'",
}
"""The differences that the manual lists, with the last result."""
