"""Runs the examples in docstrings."""

import doctest
import inspect
import sys
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest
from twisted.internet.defer import Deferred
from twisted.internet.testing import MemoryReactorClock

from tests.kits.examples import example
from zlayer_consensus.testing import Cluster


def run_example(value: Any, monkeypatch: pytest.MonkeyPatch, directory: Path) -> None:
    """Run the example in the docstring of a value, and then its ``main``. It may use ``Cluster`` and ``stock``."""
    module = ModuleType("example")
    names = vars(module)
    names.update(Cluster=Cluster, stock=example("stock"))
    monkeypatch.setitem(sys.modules, module.__name__, module)
    monkeypatch.chdir(directory)

    test = doctest.DocTestParser().get_doctest(inspect.getdoc(value) or "", {}, value.__name__, None, None)
    test.globs = names
    report: list[str] = []
    failed, attempted = doctest.DocTestRunner(verbose=False).run(test, out=report.append, clear_globs=False)
    assert attempted and not failed, "".join(report)

    if main := names.get("main"):
        reactor, results = MemoryReactorClock(), list[object]()
        _ = Deferred.fromCoroutine(main(reactor)).addBoth(results.append)
        reactor.pump([0.01] * 500)
        assert results == [None]
