"""Random calls have the same results and effects as on a plain instance, at the leader and at followers."""

from __future__ import annotations

import heapq  # noqa: F401 - the scripts use it
from collections import Counter, deque
from copy import deepcopy
from dataclasses import dataclass, field
from random import Random
from typing import Any

import pytest

from zlayer_consensus.contrib.replicated._fields import _changes, _machine

from ._kit import Member, Scripted, execute


@dataclass
class Item:
    n: int = 0
    tags: list[int] = field(default_factory=list)


@dataclass(frozen=True)
class Key:
    n: int = 0


@dataclass
class State(Scripted):
    n: int = 0
    d: dict[int, Item] = field(default_factory=dict)
    by_key: dict[Key, int] = field(default_factory=dict)
    c: Counter[int] = field(default_factory=Counter)
    s: set[int] = field(default_factory=set)
    ns: list[float] = field(default_factory=list)
    items: list[Item] = field(default_factory=list)
    q: deque[Item] = field(default_factory=lambda: deque(maxlen=9))


_STEPS = {
    "d": [
        "self.d[{k}] = Item({v})",
        "r += [self.d.pop({k}, None)]",
        "self.d.setdefault({k}, Item()).tags.append({v})",
        "r += [self.d and self.d.popitem()]",
        "self.d and self.d.pop(next(iter(self.d)))",
        "if {k} in self.d: self.d[{k}] = self.d.pop({k})",
        "if {k} in self.d: self.items.append(self.d.pop({k})); self.items[-1].n += 1",
        "self.d = {{a: b for a, b in self.d.items() if a != {k}}}",
        "self.d = dict(sorted(self.d.items()))",
        "self.d = {{{k}: Item(), **self.d}}",
        "self.d |= {{n: Item(n) for n in range({k})}}",
        "{v} > 30 and self.d.clear()",
        "r += [len(self.d), list(self.d), list(reversed(self.d)), {k} in self.d]",
    ],
    "tables": [
        "self.by_key[Key({k})] = {v}",
        "r += [self.by_key.pop(Key({k}), None), list(self.by_key)]",
        "self.by_key = dict(reversed(self.by_key.items()))",
        "self.c[{k}] += {v} - 9",
        "self.c -= Counter([{k}, 1])",
        "del self.c[{k}]",
        "self.s.add({v})",
        "self.s.discard({v})",
        "self.s ^= set(range({k}))",
        "self.s = {{n for n in self.s if n % 7 != {k}}}",
        "r += [sorted(self.s), len(self.s), self.c.most_common(2)]",
    ],
    "ns": [
        "self.ns += [{k}, float({k}), -0.0, {v}]",
        "self.ns.extend(range({v}))",
        "self.ns.insert(0, {v})",
        "self.ns.insert({k} - 3, {v})",
        "heapq.heappush(self.ns, {v})",
        "r += [self.ns and heapq.heappop(self.ns)]",
        "r += [self.ns and self.ns.pop(0)]",
        "r += [self.ns and self.ns.pop()]",
        "if self.ns: self.ns[{v} % len(self.ns)] = {k}",
        "del self.ns[{v} : {v} + {k}]",
        "del self.ns[:{k}]",
        "del self.ns[{v}:]",
        "self.ns[:0] = range({v})",
        "self.ns = [n for n in self.ns if n % 7 != {k}]",
        "{v} > 30 and self.ns.sort()",
        "{v} > 35 and self.ns.clear()",
        "r += [len(self.ns), self.ns[-{k}:]]",
    ],
    "q": [
        "self.q.append(Item({k}))",
        "self.q.appendleft(Item({k}))",
        "self.q.extend([Item({k}), Item({v})])",
        "r += [self.q and repr(self.q.popleft())]",
        "r += [self.q and repr(self.q.pop())]",
        "self.q.rotate({k} - 3)",
        "self.q and self.q[{v} % len(self.q)].tags.append({k})",
        "if self.q: del self.q[{v} % len(self.q)]",
        "self.q and self.items.insert(0, self.q.pop())",
        "self.items and self.q.append(self.items.pop())",
        "self.items and self.items[{v} % len(self.items)].tags.append({k})",
        "{v} > 35 and self.q.reverse()",
        "r += [len(self.q), repr(list(reversed(self.q)))]",
    ],
}


def _script(random: Random) -> str:
    steps = random.choices(random.choice(list(_STEPS.values())), k=random.randint(1, 6))
    lines = [step.format(k=random.randrange(7), v=random.randrange(40)) for step in steps]
    return "\n".join(["r = []", "self.n += 1", *lines, *["1 / 0"] * (random.random() < 0.15)])


def _contents(state: State) -> str:
    return repr({**vars(state), "s": sorted(state.s)})


@pytest.mark.parametrize("seed", range(4))
def test_random_calls_equal_those_on_plain_objects(seed: int, monkeypatch: Any) -> None:
    if seed % 2:  # so that small collections take the ways of large ones
        monkeypatch.setattr(_changes, "_MAX_ITEMS", 3)
        monkeypatch.setattr(_machine, "_MANY_ITEMS", 8)
    random, plain, leader = Random(seed), State(), Member(State)
    follower = Member(State, leader, leads=False)
    for _ in range(150):
        committed, pending = deepcopy(plain), []
        for _ in range(random.randint(1, 5)):
            script = _script(random)
            evaluation = leader.evaluate(State.run(script))
            if script.endswith("1 / 0"):
                assert isinstance(evaluation.error, ZeroDivisionError), script
                continue
            assert evaluation.error is None, (script, evaluation.error)
            result = leader.definition.types.response_codec(State.run("")).decode(evaluation.result)
            assert result == repr(execute(script, plain)), script
            pending.append(evaluation.changes)
        assert _contents(leader.state()) == _contents(committed)
        if random.random() < 0.1:  # leadership ends before they are committed
            plain, pending = committed, []
            leader.draft.close()
            leader.draft = leader.machine.draft()
        leader.apply(*pending)
        for changes in pending:
            follower.apply(changes)
        assert _contents(follower.state()) == _contents(plain)
        assert follower.digest() == leader.digest()
        assert follower.machine.measure() == leader.machine.measure()
        if random.random() < 0.1:
            follower = Member(State, leader, leads=False)
