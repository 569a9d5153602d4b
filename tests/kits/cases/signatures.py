"""Compares the classes of ``blocking`` and ``aio`` with the Twisted classes that they wrap."""

import inspect
from typing import Any

ADMINISTRATION = {"check_writes", "cluster", "create_cluster"}
"""The methods that only Twisted clients have."""


def parameters(function: Any, without: tuple[str, ...] = ()) -> list[tuple[object, ...]]:
    found = inspect.signature(function).parameters.values()
    return [(each.name, each.kind, each.default) for each in found if each.name not in without]


def assert_same_methods(ours: type, original: type, left_out: set[str]) -> None:
    names = {each for each in dir(original) if not each.startswith("_")}
    assert names - set(dir(ours)) == left_out
    for each in names - left_out:
        if inspect.isfunction(getattr(original, each)):
            only_twisted = ("node_id",) if each == "snapshot" else ()
            assert parameters(getattr(ours, each)) == parameters(getattr(original, each), only_twisted), each


def assert_same_arguments(ours: type, original: type) -> None:
    assert parameters(ours) == parameters(original, without=("reactor", "clock", "agent"))


def plain_methods(kind: type) -> set[str]:
    """Return the names of the public methods that are no coroutine functions."""
    methods = dict(inspect.getmembers(kind, inspect.isfunction))
    return {each for each in methods if each[0] != "_" and not inspect.iscoroutinefunction(methods[each])}
