"""``python -m tests.mutants.reach [--seeds N]``: lists the decisions of the core and the node that few seeds reach.

A *decision* is the body of an ``if``, ``elif``, ``else``, ``except`` or ``case``. The simulator cannot find a bug in
one that it never reaches. Each gets a counter when its module is imported, which costs far less than tracing.
"""

from __future__ import annotations

import argparse
import ast
import importlib.machinery
import sys
from collections import Counter
from collections.abc import Iterator, Sequence
from pathlib import Path
from types import CodeType, ModuleType

from ._runner import PACKAGE, ROOT

__all__ = ["Decisions"]

_DIRECTORIES = (ROOT / PACKAGE / "raft", ROOT / PACKAGE / "node")


class Decisions:
    """The decisions of some modules, and which of them were reached."""

    def __init__(self) -> None:
        self.names: list[str] = []
        """File, line and source text of each decision."""
        self.reached: set[int] = set()
        """Indexes into :attr:`names`."""

    def load(self, source: str, path: str, namespace: dict[str, object]) -> None:
        """Execute the source of a module in ``namespace``, with a counter in each decision of its functions."""
        tree, lines = ast.parse(source), source.splitlines()
        functions = [each for each in ast.walk(tree) if isinstance(each, ast.FunctionDef | ast.AsyncFunctionDef)]
        nodes = dict.fromkeys(node for function in functions for node in ast.walk(function))
        for line, prefix, body in sorted((each for node in nodes for each in _bodies(node)), key=lambda each: each[:2]):
            counter = ast.parse(f"_reached({len(self.names)})").body[0]
            for part in ast.walk(counter):
                ast.copy_location(part, body[0])
            body.insert(0, counter)
            self.names.append(f"{path.removeprefix(f'{ROOT / PACKAGE}/')}:{line}: {prefix}{lines[line - 1].strip()}")
        namespace["_reached"] = self.reached.add
        code: CodeType = compile(tree, path, "exec", dont_inherit=True)
        exec(code, namespace)

    def find_spec(
        self, name: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> importlib.machinery.ModuleSpec | None:
        """Import the modules of the core and the node through :meth:`load`; see :data:`sys.meta_path`."""
        spec = importlib.machinery.PathFinder.find_spec(name, path, target)
        if spec is None or not spec.origin or not any(map(Path(spec.origin).is_relative_to, _DIRECTORIES)):
            return None
        spec.loader = _Loader(name, spec.origin, self)
        return spec


class _Loader(importlib.machinery.SourceFileLoader):
    def __init__(self, name: str, path: str, decisions: Decisions) -> None:
        super().__init__(name, path)
        self._decisions = decisions

    def exec_module(self, module: ModuleType) -> None:
        self._decisions.load(Path(self.path).read_text(encoding="utf-8"), self.path, vars(module))


def _bodies(node: ast.AST) -> Iterator[tuple[int, str, list[ast.stmt]]]:
    """Yield the line, a prefix for its text, and the statements of each branch of a node."""
    if isinstance(node, ast.If):
        yield node.lineno, "", node.body
        if node.orelse and node.orelse[0].col_offset > node.col_offset:  # not an elif
            yield node.lineno, "else of: ", node.orelse
    elif isinstance(node, ast.ExceptHandler):
        yield node.lineno, "", node.body
    elif isinstance(node, ast.match_case):
        yield node.pattern.lineno, "", node.body


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the seeds, and print the rare decisions; return 1 if a seed fails."""
    parser = argparse.ArgumentParser(prog="python -m tests.mutants.reach", description=__doc__)
    parser.add_argument("--seeds", type=int, default=300, help="how many seeds to run (default: 300)")
    parser.add_argument("--rare", type=int, default=3, help="list what at most this many seeds reach (default: 3)")
    options = parser.parse_args(arguments)
    decisions = Decisions()
    sys.meta_path.insert(0, decisions)
    from zlayer_consensus.testing.simulation._run import run_seed  # only now, so that it gets the counters

    seeds: Counter[int] = Counter()
    failed = False
    for seed in range(1, options.seeds + 1):
        decisions.reached.clear()
        outcome = run_seed(seed)
        seeds.update(decisions.reached)
        failed |= outcome.failed
        if outcome.verdict != "passed":
            print(outcome, flush=True)
    for number, name in enumerate(decisions.names):
        if seeds[number] <= options.rare:
            print(f"{seeds[number]:>4} {name}")
    total, rare = len(decisions.names), sum(count <= options.rare for count in seeds.values())
    print(f"Of {total} decisions, {total - len(seeds)} were never reached, and {rare} in at most {options.rare} seeds.")
    return int(failed)


if __name__ == "__main__":
    sys.exit(main())
