"""A release includes the modules that its class reaches by import statements."""

from __future__ import annotations

import importlib
import py_compile
import runpy
import shutil
import sys
import warnings
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest
from twisted.logger import capturedLogs, formatEvent
from twisted.persisted.sob import loadValueFromFile

from zlayer_consensus import ConsensusConfig
from zlayer_consensus.contrib.replicated._definition import Definition
from zlayer_consensus.testing import Cluster

FILES = {
    "kiosk/__init__.py": "",
    "kiosk/state.py": """
import dataclasses, kiosk_library, kiosk.plugin
from zlayer_consensus.contrib import replicated
from . import models

@dataclasses.dataclass
class Kiosk(replicated.Replicated):
    @replicated.command
    def sell(self) -> None:
        try:
            from .... import beyond_the_top
        except ImportError:
            from kiosk_helpers import rounded
            import kiosk_broken, kiosk_missing
""",
    "kiosk/models.py": "from .prices.tax import RATE",
    "kiosk/prices/tax.py": "RATE = 1\nimport kiosk.models",
    "kiosk/web.py": "from .state import Kiosk",
    "kiosk/plugin.py": "",
    "kiosk_helpers.py": "",
    "kiosk_broken.py": "(",
    "kiosk_library.py": "",
    "library-1.dist-info/RECORD": "kiosk_library.py,,\nkiosk/plugin.py,,\n",
}
OWN = {f"kiosk{each}.py" for each in ("/__init__", "/state", "/models", "/prices/tax", "_helpers", "_broken")}


ALONE = """
import dataclasses
from zlayer_consensus.contrib import replicated

@dataclasses.dataclass
class Kiosk(replicated.Replicated):
    @replicated.command
    def sell(self) -> None:
        import kiosk_helpers
"""


def write(folder: Path, files: Mapping[str, str]) -> None:
    for name, text in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text, encoding="utf-8", errors="surrogateescape")


def imported(place: str | Path, program: str) -> Any:
    """Return the class of a module, and forget that it was imported."""
    before = sys.modules.pop(program, None)
    try:
        with patch.object(sys, "path", [str(place), *sys.path]):
            return importlib.import_module(program).Kiosk
    finally:
        for name in [each for each in sys.modules if each.startswith(("kiosk", program))]:
            del sys.modules[name]
        sys.modules.update({program: before} if before else {})


def source_hash(folder: Path, files: Mapping[str, str], program: str = "kiosk.state", zipped: bool = False) -> bytes:
    write(folder, files)
    place = shutil.make_archive(str(folder), "zip", folder) if zipped else folder
    return Definition(imported(place, program)).source.hash


@pytest.mark.parametrize("is_installed", [False, True])
def test_only_changes_in_own_modules_that_the_class_reaches_make_a_release(tmp_path: Path, is_installed: bool) -> None:
    files = dict(FILES)
    if is_installed:  # beside a library that does not list its files, as those of Debian
        del files["library-1.dist-info/RECORD"]
        files["kiosk-1.dist-info/RECORD"] = "".join(f"{each},,\n" for each in (*OWN, "kiosk/web.py"))
    before = source_hash(tmp_path / "before", files)
    changed = {
        name
        for at, name in enumerate(files)
        if source_hash(tmp_path / str(at), files | {name: files[name] + "\n# new"}) != before
    }
    assert changed == OWN


def test_release_does_not_depend_on_the_program_the_line_ends_or_an_archive(tmp_path: Path) -> None:
    expected = source_hash(tmp_path / "plain", FILES)
    assert source_hash(tmp_path / "web", FILES, "kiosk.web") == expected
    assert source_hash(tmp_path / "zipped", FILES, zipped=True) == expected
    windows = {name: text.replace("\n", "\r\n") for name, text in FILES.items()}
    assert source_hash(tmp_path / "windows", windows) == expected


@pytest.mark.parametrize(
    ("statement", "changed", "is_new"),
    [
        ("from shop.tax import RATE", "__init__", True),
        ("from shop import *", "tax", True),
        ("from shop import *", "fees", True),
        ("from shop import *", "web", False),
        ("import shop", "tax", False),
    ],
)
def test_modules_that_a_statement_imports_without_naming_them_make_a_release(
    tmp_path: Path, statement: str, changed: str, is_new: bool
) -> None:
    files = FILES | {f"shop/{name}.py": "" for name in ("tax", "fees", "web")}
    files |= {"kiosk_helpers.py": statement, "shop/__init__.py": "__all__ = ['tax']; __all__ += ['fees']; x = 'web'"}
    after = source_hash(tmp_path / "after", files | {f"shop/{changed}.py": "# new"})
    assert (after != source_hash(tmp_path / "before", files)) == is_new


def test_release_does_not_depend_on_whether_warnings_are_errors(tmp_path: Path) -> None:
    files = FILES | {"kiosk_helpers.py": r"import kiosk.web; DIGIT = '\d'"}
    with warnings.catch_warnings(action="error"):
        strict = source_hash(tmp_path / "strict", files)
    with warnings.catch_warnings(action="ignore"):
        assert source_hash(tmp_path / "lenient", files) == strict


def as_script(file: Path) -> Any:
    return runpy.run_path(str(file), run_name="__main__")["Kiosk"]


LOADERS: dict[str, Callable[[Path], Any]] = {
    **dict.fromkeys(["serve.py", "serve", "serve.v2.py"], as_script),
    "serve.tac": lambda file: loadValueFromFile(str(file), "Kiosk"),
    "mailbox.py": lambda file: imported(file.parent, "mailbox"),
    "unregistered.py": lambda file: runpy.run_path(str(file))["Kiosk"],
}


@pytest.mark.parametrize("name", LOADERS)
def test_file_of_the_class_and_its_imports_make_a_release_however_it_is_loaded(tmp_path: Path, name: str) -> None:
    files = {name: ALONE, "kiosk_helpers.py": "RATE = 1"}
    sources = []
    for at, changed in enumerate([{}, {}, {name: ALONE + "# new"}, {"kiosk_helpers.py": "RATE = 2"}]):
        write(tmp_path / str(at), files | changed)
        sources.append(Definition(LOADERS[name](tmp_path / str(at) / name)).source)
    assert (sources[0], len(set(sources)), sources[0].missing) == (sources[1], 3, ())


def test_tac_file_that_only_imports_the_class_is_no_part_of_its_release(tmp_path: Path) -> None:
    expected = source_hash(tmp_path, FILES | {"serve.tac": "from kiosk.state import Kiosk"})
    with patch.object(sys, "path", [str(tmp_path), *sys.path]), patch.dict(sys.modules):
        assert Definition(LOADERS["serve.tac"](tmp_path / "serve.tac")).source.hash == expected


@pytest.mark.parametrize("changed", ["kiosk/__init__.py", "kiosk/shop/__init__.py", "kiosk_helpers.py"])
def test_packages_of_the_class_make_a_release_even_if_no_statement_names_them(tmp_path: Path, changed: str) -> None:
    files = {"kiosk/__init__.py": "", "kiosk/shop/__init__.py": "", "kiosk/shop/state.py": ALONE}
    before = source_hash(tmp_path / "before", files, "kiosk.shop.state")
    assert source_hash(tmp_path / "after", files | {changed: "RATE = 2"}, "kiosk.shop.state") != before


def test_files_that_are_replaced_after_the_import_do_not_change_the_release(tmp_path: Path) -> None:
    expected = source_hash(tmp_path / "untouched", FILES)
    write(tmp_path / "replaced", FILES)
    cls = imported(tmp_path / "replaced", "kiosk.state")
    write(tmp_path / "replaced", dict.fromkeys(FILES, "# new"))
    assert Definition(cls).source.hash == expected


@pytest.mark.parametrize("lines", ["caf\udce9.txt,,\n", '"' + "file.txt,,\n" * 20_000], ids=["latin-1", "open quote"])
def test_list_of_a_librarys_files_need_not_be_valid(tmp_path: Path, lines: str) -> None:
    record = "library-1.dist-info/RECORD"
    invalid = FILES | {record: lines + FILES[record], "kiosk_library.py": "# new"}
    assert source_hash(tmp_path / "invalid", invalid) == source_hash(tmp_path / "plain", FILES)


@pytest.mark.parametrize(("is_compiled", "label", "warnings"), [(True, "", 1), (True, "v2", 0), (False, "", 0)])
def test_node_asks_for_a_label_if_its_class_has_no_source(
    tmp_path: Path, is_compiled: bool, label: str, warnings: int
) -> None:
    write(tmp_path, {"kiosk.py": ALONE})
    if is_compiled:
        py_compile.compile(str(tmp_path / "kiosk.py"), str(tmp_path / "kiosk.pyc"))
        (tmp_path / "kiosk.py").unlink()
    with capturedLogs() as events, Cluster(imported(tmp_path, "kiosk"), 1, config=ConsensusConfig(release_label=label)):
        lines = [line for line in map(formatEvent, events) if "no source of Kiosk" in line and "release_label" in line]
    assert len(lines) == warnings
