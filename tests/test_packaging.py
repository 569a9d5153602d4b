"""The shape of the project: what twistd needs to find the plugin, and the rules for files that no tool checks."""

import ast
import importlib
import re
import subprocess
import sys
from collections.abc import Iterator
from functools import cache
from pathlib import Path

from twisted.trial.unittest import SynchronousTestCase

from . import DOCS, ROOT

PACKAGE = ROOT / "zlayer_consensus"
PLUGINS = ROOT / "twisted" / "plugins"
PLUGIN = PLUGINS / "zlayer_consensus_plugin.py"

# Printed on one line of its own, whatever else a module may print when it is imported.
REPORT_REACTOR_MODULES = """
import sys
print("loaded:", *sorted({"klein", "twisted.internet.reactor"} & set(sys.modules)))
"""


@cache
def modules(directory: Path) -> dict[str, ast.Module]:
    """Returns the syntax tree of every module under a directory, by its path in the project."""
    paths = sorted(directory.rglob("*.py"))
    return {str(path.relative_to(ROOT)): ast.parse(path.read_text(encoding="utf-8"), str(path)) for path in paths}


def imports(path: str, tree: ast.Module) -> Iterator[tuple[int, str]]:
    """Yields line and full name of everything that a module imports, inside functions too."""
    packages = Path(path).parent.parts
    for node in ast.walk(tree):
        if isinstance(node, ast.Import):
            yield from ((node.lineno, alias.name) for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            # One dot is the package of the module itself, and each further dot is one package up.
            start = packages[: len(packages) - node.level + 1] if node.level else ()
            origin = ".".join([*start, node.module] if node.module else start)
            yield from ((node.lineno, f"{origin}.{alias.name}") for alias in node.names)


def is_inside(name: str, package: str) -> bool:
    """Says whether a dotted name is a package or something in it."""
    return name == package or name.startswith(package + ".")


def run_python(program: str) -> str:
    """Runs a program in a new interpreter that finds the project, and returns what it printed."""
    preamble = f"import sys; sys.path.insert(0, {str(ROOT)!r})\n"
    done = subprocess.run(
        [sys.executable, "-c", preamble + program], capture_output=True, text=True, timeout=60, check=False
    )
    if done.returncode != 0:
        raise AssertionError(f"exit code {done.returncode}: {done.stderr}")
    return done.stdout


class PluginTests(SynchronousTestCase):
    def test_plugin_directories_are_not_packages(self) -> None:
        """Twisted silently skips a plugin directory that has an ``__init__.py``, or whose parent has one."""
        self.assertEqual(list((ROOT / "twisted").rglob("__init__.py")), [])

    def test_plugin_directory_holds_the_plugin_alone(self) -> None:
        found = [path.name for path in PLUGINS.glob("*.py")]
        self.assertEqual(found, [PLUGIN.name])

    def test_plugin_is_one_service_maker_and_nothing_else(self) -> None:
        """An import of anything of ours would run in every ``twistd`` of the environment."""
        docstring, imported, assigned = ast.parse(PLUGIN.read_text(encoding="utf-8")).body
        self.assertIsInstance(docstring, ast.Expr)
        self.assertEqual(ast.unparse(imported), "from twisted.application.service import ServiceMaker")
        assert isinstance(assigned, ast.Assign) and isinstance(assigned.value, ast.Call)
        self.assertEqual(ast.unparse(assigned.value.func), "ServiceMaker")
        arguments = [ast.literal_eval(argument) for argument in assigned.value.args]
        self.assertEqual(arguments[1], "zlayer_consensus.daemon.service")
        self.assertEqual(arguments[3], "zconsensus")

    def test_plugin_leaves_the_reactor_to_twistd(self) -> None:
        """With a reactor in place, ``twistd --reactor`` fails; and an import of Klein installs one."""
        printed = run_python("import twisted.plugins.zlayer_consensus_plugin" + REPORT_REACTOR_MODULES)
        self.assertEqual(printed.strip(), "loaded:")

    def test_package_leaves_the_reactor_to_the_application(self) -> None:
        """An application that embeds a node may install the reactor of its choice after it imported us."""
        self.assertEqual(run_python("from zlayer_consensus import *" + REPORT_REACTOR_MODULES).strip(), "loaded:")

    def test_twistd_finds_the_plugin(self) -> None:
        printed = run_python(
            "from twisted.application.service import IServiceMaker\n"
            "from twisted.plugin import getPlugins\n"
            "print([maker.module for maker in getPlugins(IServiceMaker) if maker.tapname == 'zconsensus'])\n"
        )
        self.assertEqual(printed.strip(), "['zlayer_consensus.daemon.service']")


class LoadingTests(SynchronousTestCase):
    def test_commands_for_keys_do_not_load_the_node(self) -> None:
        """Scripts call them often, and to import a node takes longer than most requests."""
        printed = run_python(
            "import sys\n"
            "from zlayer_consensus.cli import program\n"
            "program(['get', '--help'], standalone_mode=False)\n"
            "print(*sorted({name.split('.')[1] for name in sys.modules if name.startswith('zlayer_consensus.')}))\n"
        )
        loaded = set(printed.splitlines()[-1].split())
        self.assertIn("client", loaded)
        light = {"cli", "client", "errors", "kv", "status", "tls", "types", "web"}  # of kv, not the state machine
        self.assertEqual({name for name in loaded if name[0] != "_"} - light, set())

    def test_no_command_loads_what_only_a_running_node_needs(self) -> None:
        """Not even those that read a configuration file, a log or a backup."""
        printed = run_python(
            "import sys\n"
            "from importlib import import_module\n"
            "from zlayer_consensus.cli._program import _COMMANDS\n"
            "for module, _ in _COMMANDS.values():\n"
            "    import_module(f'zlayer_consensus.cli.{module}')\n"
            "import zlayer_consensus.daemon.config._parser\n"
            "print(*sys.modules)\n"
        )
        rooms = ("daemon.api", "network", "node._node", "node._parts", "raft._core", "storage.log._store")
        loaded = set(printed.split())
        self.assertEqual([room for room in rooms if f"zlayer_consensus.{room}" in loaded], [])


class TidyTests(SynchronousTestCase):
    def test_nothing_installs_the_project_by_its_name(self) -> None:
        """It is on no package index, so anybody could register that name."""
        by_name = re.compile(r"\binstall\b[^\n`]* [\"']?zlayer[-_]consensus(?![-\w]| in /srv)")
        for path in [ROOT / "README.md", *DOCS.rglob("*.rst"), *DOCS.glob("deploy/*"), *PACKAGE.rglob("*.py")]:
            self.assertNotRegex(path.read_text(encoding="utf-8"), by_name, path.name)

    def test_public_things_have_docstrings(self) -> None:
        """Private modules included: what is public in them is re-exported by their package."""
        missing = []
        for path, tree in modules(PACKAGE).items():
            if not ast.get_docstring(tree):
                missing.append(path)
            for node in tree.body:
                if isinstance(node, ast.ClassDef | ast.FunctionDef | ast.AsyncFunctionDef) and not (
                    node.name.startswith("_") or ast.get_docstring(node) or is_overload(node)
                ):
                    missing.append(f"{path}:{node.lineno} {node.name}")
        self.assertEqual(missing, [])

    def test_packages_say_what_is_public(self) -> None:
        """Every package that exports something lists it in ``__all__``, and everything listed is there."""
        wrong = []
        for path, tree in modules(PACKAGE).items():
            if not path.endswith("__init__.py"):
                continue
            name = ".".join(Path(path).parent.parts)
            package = importlib.import_module(name)
            exported = getattr(package, "__all__", None)
            if exported is None:
                if any(public_names(node) for node in tree.body):
                    wrong.append(f"{name} has no __all__")
            else:
                wrong += [f"{name}.{each} is missing" for each in exported if not hasattr(package, each)]
        self.assertEqual(wrong, [])


class RoomTests(SynchronousTestCase):
    """What one room may know of others, where the import contract in ``pyproject.toml`` does not reach."""

    def test_periodic_tasks_survive_exceptions(self) -> None:
        """An exception ends a ``LoopingCall`` in silence: use ``ConsensusNode.repeat``. These handle theirs."""
        found = {
            path.removeprefix(f"{PACKAGE.name}/")
            for path, tree in modules(PACKAGE).items()
            for node in ast.walk(tree)
            if isinstance(node, ast.Call) and ast.unparse(node.func).endswith("LoopingCall")
        }
        commands = {f"cli/cluster/{name}.py" for name in ("_keys", "_lock", "_member")}
        self.assertEqual(found - {"node/_background.py", "daemon/_backups.py", *commands}, set())

    def test_key_value_application_uses_public_names_alone(self) -> None:
        hidden = [f"{PACKAGE.name}.{room}" for room in ("raft", "network")]
        found = [
            f"{path}:{line} {name}"
            for path, tree in modules(PACKAGE / "kv").items()
            for line, name in imports(path, tree)
            if is_inside(name, PACKAGE.name) and not is_inside(name, f"{PACKAGE.name}.kv")
            if any(is_inside(name, each) for each in hidden) or "._" in name
        ]
        self.assertEqual(found, [])


def is_overload(node: ast.ClassDef | ast.FunctionDef | ast.AsyncFunctionDef) -> bool:
    """Says whether a function is one of several signatures, whose docstring is on the implementation."""
    return any(ast.unparse(each).split(".")[-1] == "overload" for each in node.decorator_list)


def public_names(node: ast.stmt) -> list[str]:
    """Lists the public names that a statement of a package's ``__init__`` brings into it from the project."""
    if isinstance(node, ast.ClassDef | ast.FunctionDef | ast.AsyncFunctionDef):
        names = [node.name]
    elif isinstance(node, ast.ImportFrom) and (node.level or is_inside(node.module or "", PACKAGE.name)):
        names = [alias.asname or alias.name for alias in node.names]
    elif isinstance(node, ast.Assign):
        names = [target.id for target in node.targets if isinstance(target, ast.Name)]
    else:
        names = []
    return [name for name in names if not name.startswith("_")]
