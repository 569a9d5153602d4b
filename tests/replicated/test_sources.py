"""A release includes the modules that its class reaches by import statements."""

from __future__ import annotations

import importlib
import shutil
import sys
import warnings
from collections.abc import Mapping
from importlib.machinery import SourceFileLoader
from pathlib import Path
from types import ModuleType
from unittest.mock import patch

import pytest

from zlayer_consensus.replicated._definition import Definition
from zlayer_consensus.replicated._sources import imported_sources

FILES = {
    "kiosk/__init__.py": "",
    "kiosk/state.py": """
import dataclasses, zlayer_consensus as zc, kiosk_library, kiosk.plugin
from . import models

@dataclasses.dataclass
class Kiosk(zc.Replicated):
    @zc.command
    def sell(self) -> None:
        try:
            from ... import beyond_the_top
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


def source_hash(folder: Path, files: Mapping[str, str], program: str = "kiosk.state", zipped: bool = False) -> bytes:
    for name, text in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text, encoding="utf-8")
    place = shutil.make_archive(str(folder), "zip", folder) if zipped else str(folder)
    try:
        with patch.object(sys, "path", [place, *sys.path]):
            return Definition(importlib.import_module(program).Kiosk).source_hash
    finally:
        for name in [each for each in sys.modules if each.startswith("kiosk")]:
            del sys.modules[name]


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


@pytest.mark.parametrize("name", ["serve.py", "serve", "serve.v2.py"])
def test_imports_of_a_script_are_found_whatever_its_name(tmp_path: Path, name: str) -> None:
    (tmp_path / name).write_text("import models", encoding="utf-8")
    (tmp_path / "models.py").write_text("RATE = 1", encoding="utf-8")
    script = ModuleType("__main__")
    script.__file__ = str(tmp_path / name)
    script.__loader__ = SourceFileLoader("__main__", script.__file__)
    assert imported_sources(script) == {"models": "RATE = 1"}
