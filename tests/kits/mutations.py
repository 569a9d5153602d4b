"""Puts a mistake into a function for the duration of a test, to show that a check can fail."""

from __future__ import annotations

import importlib
import inspect
import textwrap
from collections.abc import Iterator
from contextlib import contextmanager
from functools import reduce
from typing import Any, NamedTuple


class Mutation(NamedTuple):
    """Replaces a text in a function, which is named as ``module:Class.method`` within the package."""

    function: str
    old: str
    new: str

    @contextmanager
    def applied(self) -> Iterator[None]:
        """Let the function have the mistake within a block."""
        module, _, name = self.function.partition(":")
        function: Any = reduce(getattr, name.split("."), importlib.import_module(f"zlayer_consensus.{module}"))
        source, made = textwrap.dedent(inspect.getsource(function)), dict[str, Any]()
        assert source.count(self.old) == 1, f"{self.function} has changed"
        exec("from __future__ import annotations\n" + source.replace(self.old, self.new), {}, made)
        original, function.__code__ = function.__code__, made[function.__name__].__code__
        try:
            yield
        finally:
            function.__code__ = original
