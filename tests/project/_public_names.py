"""Reads the pages that list the public names, for the tests and for the reference (``docs/conf.py``).

The toolkit has one such page, and contrib another. Each section is a module, and each term in it is a public name.
"""

import re
from functools import cache
from importlib import import_module
from pathlib import Path
from typing import Any

PAGES = sorted((Path(__file__).parents[2] / "docs").glob("*/*public-names.rst"))


def parse(page: Path) -> tuple[str, dict[str, list[str]]]:
    """Returns the introduction of a page, and the names that it lists for each module."""
    introduction, *sections = re.split(r"(?m)^``([\w.]+)``\n-+$", page.read_text(encoding="utf-8"))
    modules = zip(sections[::2], sections[1::2], strict=True)
    return introduction, {module: re.findall(r"(?m)^``(\w+)``", text) for module, text in modules}


@cache
def public_names() -> dict[str, dict[str, Any]]:
    """Returns for each module its public names, and what they stand for."""
    found = {}
    for page in PAGES:
        _, modules = parse(page)
        for module, names in modules.items():
            found[module] = {name: getattr(import_module(module), name) for name in names}
    return dict(sorted(found.items()))
