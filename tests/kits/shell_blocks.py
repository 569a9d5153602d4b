"""Extracts the shell commands from the pages of the documentation."""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path
from textwrap import dedent

from tests import DOCS, ROOT


def is_of_contrib(page: Path) -> bool:
    return page.parent.name == "contrib"


def _pages() -> dict[str, Path]:
    """Return the pages by their names."""
    return {"README": ROOT / "README.md", **{path.stem: path for path in sorted(DOCS.rglob("*.rst"))}}


PAGES = _pages()


def blocks(page: str | Path) -> Iterator[tuple[str, str]]:
    """Yield the language of each shell block, ``sh`` or ``console``, and its text.

    :param page: the name of a page. ``NAME before LABEL`` and ``NAME from LABEL`` select a part of it.
        A file outside the manual is given by its path.
    """
    if isinstance(page, Path):
        path = page
        part = []
    else:
        name, *part = page.split()
        path = PAGES[name]

    text = path.read_text(encoding="utf-8")
    if part:
        side, label = part
        text = text.split(f".. _{label}:")[("before", "from").index(side)]
    if path.suffix == ".md":
        yield from re.findall(r"(?ms)^```(sh|console)\n(.*?)^```", text)
        return
    start = r"(?m)^( *)(?:\.\. code-block:: (console)|(?!\.\. )(?:.*[^:\n])?::)\n\n"
    for _, language, block in re.findall(start + r"((?:\1 +.*\n|\n)+)", text):
        yield language or "sh", dedent(block).strip() + "\n"


def examples(page: str | Path) -> Iterator[tuple[str, str]]:
    """Yield each command or block of commands, and the output that the page shows for it."""
    for language, block in blocks(page):
        if language == "sh":
            yield block, ""
        else:
            for example in re.split(r"(?m)^\$ ", block)[1:]:
                command = re.findall(r"\A(?:.*\\\n)*.*\n", example)[0]
                yield command, example[len(command) :]


def normalize(text: str) -> str:
    """Return a text without white space, and with ``#`` instead of numbers and ids."""
    text = text.replace("vote none", "vote 0")  # any election gives a node a vote
    return re.sub(r"[0-9a-f]*\d[0-9a-f]*", "#", re.sub(r"\s|(?<=\d)[,.](?=\d)", "", text))


def edited(text: str, diff: str) -> str:
    """Return a text with the changes of a diff whose hunks have no line numbers."""
    for hunk in filter(None, re.split(r"(?m)^@@.*\n", diff)):
        lines = hunk.splitlines(keepends=True)
        old, new = ("".join(line[1:] for line in lines if line[0] != other) for other in "+-")
        assert text.count(old) == 1, old
        text = text.replace(old, new)
    return text
