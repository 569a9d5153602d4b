"""Helpers that modify generated histories, for the tests of the linearizability checker."""

from __future__ import annotations

import random

from zlayer_consensus.kv import PutResult
from zlayer_consensus.testing.linearizability import (
    Operation,
)

KINDS = ("register", "string", "versioned")


INFINITY = float("inf")


def without_index(operations: list[Operation]) -> list[Operation]:
    for each in operations:
        each.index = None
    return operations


def distort(rng: random.Random, operations: list[Operation]) -> None:
    """Corrupt one operation: give it the result of another, a revision that is off by one, or a different time."""
    completed = [each for each in operations if not each.unknown]
    each = rng.choice(completed)
    others = [other for other in completed if other.function == each.function]
    if rng.random() < 0.7:
        each.result = rng.choice(others).result
        if isinstance(each.result, PutResult) and rng.random() < 0.5:
            each.result = PutResult(each.result.revision + rng.choice([-1, 1]), each.result.create_revision, 1)
    else:
        shift = rng.choice([-4, 4])
        each.call_time += shift
        each.return_time += shift
