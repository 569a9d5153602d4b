"""The histories of the key-value store, as a further kind beside those of ``tests.kits.histories``."""

from __future__ import annotations

import random
from collections.abc import Sequence
from typing import Any

from tests.kits.histories import Kind
from tests.kits.linearizability import Choose, Do, orders
from zlayer_consensus.contrib.kv import DeleteResult, KeyValue, PutResult, RangeResult, TxnResult
from zlayer_consensus.contrib.kv._simulation._versioned import VersionedRegister
from zlayer_consensus.testing.linearizability import Model, Operation


class RevisionStore:
    """A store with revisions, which behaves as the key-value store is documented to."""

    def __init__(self) -> None:
        self._revision = 1
        self._keys: dict[str, KeyValue] = {}

    def do(self, key: str, function: str, argument: Any) -> Any:
        current = self._keys.get(key)
        if function == "get":
            return current
        if function == "delete":
            if current is None:
                return DeleteResult(self._revision, 0)
            del self._keys[key]
            self._revision += 1
            return DeleteResult(self._revision, 1)
        if function == "put":
            return self._put(key, argument)
        if function == "append":
            return self._put(key, (current.value if current else b"") + argument)
        actual = (current.value if current else None) if function == "cas" else current.mod_revision if current else 0
        if actual == argument[0]:
            put = self._put(key, argument[1])
            return TxnResult(put.revision, True, (put,))
        return TxnResult(self._revision, False, (RangeResult(self._revision, (current,) if current else ()),))

    def _put(self, key: str, value: bytes) -> PutResult:
        self._revision += 1
        current = self._keys.get(key)
        create, version = (current.create_revision, current.version + 1) if current else (self._revision, 1)
        self._keys[key] = KeyValue(key.encode(), value, create, self._revision, version)
        return PutResult(self._revision, create, version)


def choose_versioned(rng: random.Random, number: int) -> tuple[str, Any]:
    function = rng.choice(["get", "get", "put", "delete", "append", "cas", "cas_revision"])
    value = b"%d;" % rng.randrange(max(1, number - 2), number + 1)
    expected: Any = rng.choice([None, b"%d;" % rng.randrange(number + 1)])
    if function == "cas_revision":
        expected = rng.randrange(max(1, number - 3), number + 2) if rng.random() < 0.8 else 0
    arguments: dict[str, Any] = {"get": None, "delete": None, "put": value, "append": value}
    return function, arguments.get(function, (expected, value))


def _shown_revision(each: Operation) -> int:
    result = None if each.unknown else each.result
    if isinstance(result, KeyValue):
        return result.mod_revision
    return result.revision if isinstance(result, PutResult | DeleteResult | TxnResult) else 0


def _explain_versioned(order: list[Operation], at: int, state: Any, highest: int) -> bool:
    """Return whether the order explains the results, trying every revision for a change whose revision is unknown."""
    if at == len(order):
        return True
    each = order[at]
    value, create, mod, version, last = state
    function, argument = each.function, each.argument
    result = None if each.unknown else each.result
    shown = KeyValue(each.key.encode(), value, create, mod, version) if version else None  # type: ignore[attr-defined]
    if function == "get":
        return (each.unknown or result == shown) and _explain_versioned(order, at + 1, state, highest)
    takes_effect = {"put": True, "append": True, "delete": version > 0}.get(function)
    if takes_effect is None:
        takes_effect = argument[0] == ((value if version else None) if function == "cas" else mod)
    response: Any = result if isinstance(result, DeleteResult | PutResult | TxnResult) else None
    if response is not None:
        succeeded = response.deleted == 1 if function == "delete" else getattr(response, "succeeded", True)
        if succeeded != takes_effect or response.revision < last:
            return False
        if function.startswith("cas") and not succeeded and response.results[0].kvs != ((shown,) if shown else ()):
            return False
    elif not each.unknown and result is not None and bool(result) != takes_effect:
        return False
    if not takes_effect:
        return _explain_versioned(order, at + 1, state, highest)
    for revision in (response.revision,) if response is not None else range(last + 1, highest + 1):
        if revision <= last:
            continue
        if function == "delete":
            after: Any = (None, 0, 0, 0, revision)
        else:
            new = (value or b"") + argument if function == "append" else argument[1] if function != "put" else argument
            after = (new, create if version else revision, revision, version + 1, revision)
            put = result.results[0] if isinstance(result, TxnResult) else result
            if response is not None and put != PutResult(revision, after[1], after[3]):
                continue
        if _explain_versioned(order, at + 1, after, highest):
            return True
    return False


class OneKey(VersionedRegister):
    """A model without the rules across keys, which the brute-force checker does not know."""

    def conflict(self, operations: Sequence[Operation]) -> None:
        return None


class _Versioned(Kind):
    name = "versioned"

    def setting(self, *, values: int = 0) -> tuple[Do, Choose, Model]:
        return RevisionStore().do, choose_versioned, OneKey()

    def brute_force(self, operations: Sequence[Operation], state: Any = None) -> bool:
        value, version, create, mod = OneKey.initial if state is None else state
        first = (value, create, mod if version else 0, version, mod)
        highest = 1 + len(operations) + max([_shown_revision(each) for each in operations], default=0)
        return any(_explain_versioned(order, 0, first, highest) for order in orders(operations))

    def model_across_keys(self) -> Model:
        return VersionedRegister()

    def wrong_result(self, rng: random.Random, others: list[Operation]) -> Any:
        """Return the result of another operation, perhaps with a revision that is off by one."""
        result = super().wrong_result(rng, others)
        if isinstance(result, PutResult) and rng.random() < 0.5:
            return PutResult(result.revision + rng.choice([-1, 1]), result.create_revision, 1)
        return result


VERSIONED = _Versioned()
