"""What the bundled applications import, and when they are imported."""

import ast

from twisted.trial.unittest import SynchronousTestCase

from tests import ROOT
from tests.kits.sources import PACKAGE, imports, is_inside, is_of_application, modules, public_interface, run_python
from tests.kits.system import free_ports


def tearDownModule() -> None:
    """Drop the trees, whose many objects would slow down the garbage collections of later tests."""
    modules.cache_clear()


class ImportTests(SynchronousTestCase):
    def test_key_value_commands_do_not_import_the_node(self) -> None:
        """Scripts run these commands often, and importing the node takes longer than most requests."""
        printed = run_python(
            "import sys\n"
            "from zlayer_consensus.cli import program\n"
            "program(['kv', 'get', '--help'], standalone_mode=False)\n"
            "print(*sorted({name.split('.')[1] for name in sys.modules if name.startswith('zlayer_consensus.')}))\n"
        )
        loaded = set(printed.splitlines()[-1].split())
        self.assertIn("client", loaded)
        light = {"cli", "client", "contrib", "errors", "status", "tls", "types", "web"}  # of kv, not the state machine
        self.assertEqual({name for name in loaded if name[0] != "_"} - light, set())

    def test_complete_node_with_a_state_machine_imports_only_the_module_that_the_list_of_plugins_names(self) -> None:
        printed = run_python(
            "import tempfile, urllib.request\n"
            "from zlayer_consensus import Application, FunctionStateMachine, InitialMember, blocking\n"
            "application = Application(lambda: FunctionStateMachine([], lambda state, item: state.append(item)))\n"
            f"peer, client = {[f'127.0.0.1:{port}' for port in free_ports(2)]}\n"
            "with tempfile.TemporaryDirectory() as data:\n"
            "    with blocking.Node(1, [InitialMember(1, peer, client)], data, application) as node:\n"
            "        node.propose(1)\n"
            "        urllib.request.build_opener(urllib.request.ProxyHandler({})).open(f'http://{client}/metrics').read()\n"
            "print(*sys.modules)\n"
        )
        loaded = {name for name in printed.split() if is_of_application(name)}
        expected = {"contrib", "contrib.replicated", "contrib.replicated._daemon"}
        self.assertEqual(loaded, {f"zlayer_consensus.{name}" for name in expected})

    def test_node_and_client_of_another_application_import_nothing_of_the_store(self) -> None:
        printed = run_python(
            "import runpy, sys, tempfile\n"
            "from zlayer_consensus import InitialMember, aio, blocking, testing\n"
            f"counter = runpy.run_path({str(ROOT / 'examples' / 'contrib' / 'embedded' / 'counter.py')!r})['Counter']\n"
            f"peer, client = {[f'127.0.0.1:{port}' for port in free_ports(2)]}\n"
            "with tempfile.TemporaryDirectory() as data:\n"
            "    with blocking.Node(1, [InitialMember(1, peer, client)], data, counter) as node:\n"
            "        print(node.propose(counter.add(5)), aio.Node.__name__, aio.ApplicationClient.__name__)\n"
            "        blocking.ApplicationClient(counter, [client]).close()\n"
            "print(*(name for name in sys.modules if name.startswith('zlayer_consensus.contrib.kv')))\n"
        )
        self.assertEqual(printed.split(), ["5", "Node", "ApplicationClient"])


class SeamTests(SynchronousTestCase):
    def test_applications_import_the_private_names_of_the_toolkit_only_from_the_seam(self) -> None:
        """Import-linter cannot see the private names that the stub of a package lists."""
        public = {f"{package}.{name}" for package, names in public_interface().items() for name in names}
        found = {
            name
            for path, tree in modules(PACKAGE / "contrib").items()
            for _, name in imports(path, tree)
            if any(is_inside(name, f"{PACKAGE.name}.{each}") for each in ("cli", "daemon", "node", "testing"))
        }
        self.assertEqual(found - public, set())

    def test_seam_lists_exactly_the_names_that_the_applications_import_from_it(self) -> None:
        stub = ast.parse((PACKAGE / "_seam" / "__init__.pyi").read_text(encoding="utf-8"))
        listed = {name.rpartition(".")[2] for _, name in imports(f"{PACKAGE.name}/_seam/__init__.pyi", stub)}
        used = {
            name.rpartition(".")[2]
            for path, tree in modules(PACKAGE).items()
            for _, name in imports(path, tree)
            if name.startswith(f"{PACKAGE.name}._seam.")
        }
        self.assertEqual(listed, used)
