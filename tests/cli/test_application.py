"""Which release the commands for saved data import, and what they say if it does not fit the data."""

from __future__ import annotations

import sys
from contextlib import chdir
from pathlib import Path

from tests.kits.applications import library
from tests.kits.simulated_nodes.real_files import release
from zlayer_consensus.errors import ExitCode

from ._helpers import CheckTestCase

renamed = library.good.replace(name="archive")


class SearchPathTests(CheckTestCase):
    def setUp(self) -> None:
        super().setUp()
        self.start()
        self.lend()
        self.file = self.backup()

        self.enterContext(chdir(self.folder_with_release("current")))
        self.patch(sys, "path", [each for each in sys.path if each])  # an empty entry is the current directory
        self.addCleanup(sys.modules.pop, "lending", None)

    def folder_with_release(self, name: str) -> Path:
        folder = self.root / name
        folder.mkdir()
        (folder / "lending.py").write_text(f"from {library.__name__} import good\nprint('this is {name}')\n")
        return folder

    def check(self) -> str:
        return self.run_program("check", "lending:good", self.file).stderr

    def test_python_path_comes_first_as_for_a_node_and_a_note_says_so(self) -> None:
        deployed = self.folder_with_release("deployed")
        sys.path.append(str(deployed))
        note, imported = self.check().splitlines()
        self.assertEqual(imported, "this is deployed")
        self.assertIn(str(deployed / "lending.py"), note)
        self.assertIn("PYTHONPATH", note)

    def test_module_that_is_only_in_the_current_directory_is_found(self) -> None:
        self.assertEqual(self.check(), "this is current\n")

    def test_link_to_the_current_directory_gets_no_note(self) -> None:
        (self.root / "link").symlink_to(self.root / "current")
        sys.path.append(str(self.root / "link"))
        self.assertEqual(self.check(), "this is current\n")


class MismatchTests(CheckTestCase):
    def errors_with(self, name: str, exit_code: int) -> set[str]:
        """Return the last lines of ``check``, ``restore`` and ``log replay`` with an application."""
        self.lend()
        backup = self.backup()
        restore = ("restore", backup, "--out", self.root / "new", "--member", "1=a:1,a:2", "--yes")
        commands = [
            ("check", name, backup),
            (*restore, "--application", name),
            ("log", "replay", self.data, "--application", name),
        ]
        return {self.run_program(*each, exit_code=exit_code).stderr.splitlines()[-1] for each in commands}

    def test_too_old_a_release_is_told_which_one_to_name(self) -> None:
        self.start(library.good_2)
        (error,) = self.errors_with(release("good"), ExitCode.OUTDATED)
        self.assertRegex(error, "data needs application version 2.* has version 1; name a release with version 2")

    def test_another_application_is_not_sent_to_a_configuration_file(self) -> None:
        self.start()
        (error,) = self.errors_with(f"{__name__}:renamed", ExitCode.CONFIGURATION)
        self.assertRegex(error, "data belongs to library, .* archive.*name='library'")
        self.assertNotIn("node", error)
