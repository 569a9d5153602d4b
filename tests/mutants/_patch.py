"""
The file format of a mutant: three header comments and a unified diff.

The diff changes one line, or two if a second check would hide the bug. A fourth comment, ``scenario``, may name the
scenario to simulate if the default one cannot show the bug. If the simulator cannot, ``test`` names a test that has to
fail instead.

A hunk is located by its text, which must occur exactly once in the file, and not by its line number. So moving code
needs no new patch, and changing it makes the patch fail with a clear error.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from tests import ROOT

__all__ = ["FOLDERS", "BadPatch", "Hunk", "Mutant", "load", "load_all"]

FOLDERS = sorted(path.parent for path in (ROOT / "tests").glob("**/mutants/patches"))
"""The toolkit's folder of mutants, and that of the bundled applications. Each has ``patches`` and ``seeds.json``."""
_HEADER = re.compile(r"# (name|hazards|breaks|scenario|test): (.+)")
_ID = re.compile(r"[JHS]-[0-9]{2,3}")
_HUNK = re.compile(r"@@ -[0-9]+(,[0-9]+)? \+[0-9]+(,[0-9]+)? @@.*")


class BadPatch(Exception):
    """A patch that cannot be read, or does not fit the code."""


@dataclass(frozen=True)
class Hunk:
    """A replacement in one file; ``old`` and ``new`` are whole lines, with context around what changes."""

    path: str
    old: str
    new: str


@dataclass(frozen=True)
class Mutant:
    """One bug: where it is, and what it breaks."""

    name: str
    hazards: tuple[str, ...]
    breaks: str
    hunks: tuple[Hunk, ...]
    scenario: str = ""
    test: str = ""

    @property
    def paths(self) -> tuple[str, ...]:
        """The files that it changes, in their order."""
        return tuple(dict.fromkeys(hunk.path for hunk in self.hunks))

    def apply(self, root: Path) -> None:
        """Put the bug into the package under ``root``.

        :raises BadPatch: if a hunk is not found in its file exactly once; nothing was changed then.
        """
        sources: dict[str, str] = {}
        for hunk in self.hunks:
            path = root / hunk.path
            if hunk.path not in sources:
                try:
                    sources[hunk.path] = path.read_text(encoding="utf-8")
                except OSError as error:
                    raise BadPatch(f"{self.name}: {hunk.path} cannot be read: {error.strerror}") from error
            times = sources[hunk.path].count(hunk.old)
            if times != 1:
                where = "does not occur" if times == 0 else f"occurs {times} times"
                raise BadPatch(f"{self.name}: the text to replace {where} in {hunk.path}:\n{hunk.old}")
            sources[hunk.path] = sources[hunk.path].replace(hunk.old, hunk.new)
        for name, source in sources.items():
            (root / name).write_text(source, encoding="utf-8")


def load(path: Path) -> Mutant:
    """
    Read a patch.

    :raises BadPatch: if the file is not a valid patch.
    """
    lines = path.read_text(encoding="utf-8").splitlines(keepends=True)
    header: dict[str, str] = {}
    while lines and lines[0].startswith("#"):
        line = lines.pop(0).rstrip("\n")
        found = _HEADER.fullmatch(line)
        if found is None or found[1] in header:
            raise BadPatch(f"{path.name}: {line!r} is not one of name, hazards, breaks, scenario, test")
        header[found[1]] = found[2]
    scenario, test = header.pop("scenario", ""), header.pop("test", "")
    if set(header) != {"name", "hazards", "breaks"}:
        raise BadPatch(f"{path.name}: the header has name, hazards and breaks, each once")
    if header["name"] != path.stem:
        raise BadPatch(f"{path.name}: the name is {header['name']!r}")
    hazards = tuple(header["hazards"].split(", "))
    wrong = [each for each in hazards if not _ID.fullmatch(each)]
    if wrong:
        raise BadPatch(f"{path.name}: {', '.join(wrong)} is not a hazard id")
    hunks = tuple(_hunks(path.name, lines))
    if not hunks:
        raise BadPatch(f"{path.name}: there is no hunk")
    return Mutant(header["name"], hazards, header["breaks"], hunks, scenario, test)


def _hunks(name: str, lines: list[str]) -> list[Hunk]:
    hunks: list[Hunk] = []
    target = ""
    body: list[str] | None = None

    def end() -> None:
        if body is not None:
            hunks.append(_hunk(target, body))

    for each in lines:
        line = " \n" if each == "\n" else each  # an editor may have removed what seemed to be trailing space
        if line.startswith("--- a/"):
            end()
            target, body = line[len("--- a/") :].strip(), None
        elif line.startswith("+++ b/"):
            if line[len("+++ b/") :].strip() != target:
                raise BadPatch(f"{name}: {line.strip()!r} does not belong to {target!r}")
        elif _HUNK.fullmatch(line.rstrip("\n")) and target:
            end()
            body = []
        elif body is not None and line[:1] in (" ", "-", "+"):
            body.append(line)
        else:
            raise BadPatch(f"{name}: {line!r} is not valid in a unified diff")
    end()
    return hunks


def _hunk(target: str, body: list[str]) -> Hunk:
    old = "".join(line[1:] for line in body if line[0] != "+")
    new = "".join(line[1:] for line in body if line[0] != "-")
    return Hunk(target, old, new)


def load_all(folders: Sequence[Path] = FOLDERS) -> dict[str, Mutant]:
    """Read every patch of some folders, by name.

    :raises BadPatch: if one is not valid, or two have the same name.
    """
    mutants: dict[str, Mutant] = {}
    for folder in folders:
        for path in folder.glob("patches/*.patch"):
            if path.stem in mutants:
                raise BadPatch(f"{path.name}: another folder has a patch with this name")
            mutants[path.stem] = load(path)
    return dict(sorted(mutants.items()))
