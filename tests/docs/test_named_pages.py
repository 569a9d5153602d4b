"""Each page that a message, a docstring, a runbook or a link of Markdown names exists."""

import re
from collections.abc import Iterator
from pathlib import Path

from tests import DOCS, ROOT

FOLDERS = ("zlayer_consensus", "twisted", "docs", "examples", "benchmarks", "tests")
SUFFIXES = (".py", ".tac", ".rst", ".md", ".yml", ".yaml", ".toml", ".cfg", ".conf", ".js", ".html", ".mk")
PAGE = r"docs/[\w/-]+\.rst"


def texts() -> Iterator[tuple[Path, str]]:
    files = [*ROOT.glob("*"), *(path for folder in FOLDERS for path in (ROOT / folder).rglob("*"))]
    files = [path for path in files if path.suffix in SUFFIXES and "_build" not in path.parts]
    for path in [*files, ROOT / "Makefile"]:
        yield path, path.read_text(encoding="utf-8")


def found_by(pattern: str) -> list[tuple[Path, re.Match[str]]]:
    found = [(path, match) for path, text in texts() for match in re.finditer(pattern, text)]
    assert found
    return found


def is_left_out(name: str) -> bool:
    """Return whether a file is contrib's, and this is a copy of the project without contrib."""
    return "contrib" in Path(name).parts and not (DOCS / "contrib").is_dir()


def headings(page: Path) -> list[str]:
    text = page.read_text(encoding="utf-8").replace("``", "")
    return re.findall(r"(?m)^(\S.*)\n[-=~^]{3,}$", text)


def test_named_pages_exist() -> None:
    named = [(path, match[0]) for path, match in found_by(PAGE) if not is_left_out(match[0])]
    assert [f"{path}: {page}" for path, page in named if not (ROOT / page).is_file()] == []


def test_sections_that_messages_name_exist() -> None:
    named = found_by(rf'"([^"\n]+)" in (?:the documentation \(|``)?({PAGE})')
    named = [(path, match) for path, match in named if not is_left_out(match[2])]
    assert [match[0] for _, match in named if match[1] not in headings(ROOT / match[2])] == []


def test_each_runbook_is_a_section_of_its_page() -> None:
    alerts = (DOCS / "deploy" / "alerts.yml").read_text(encoding="utf-8")
    runbooks = re.findall(rf'runbook: "(.+) \(({PAGE})\)"', alerts)
    assert len(runbooks) == alerts.count("- alert:")
    runbooks = [(section, page) for section, page in runbooks if not is_left_out(page)]
    assert [(section, page) for section, page in runbooks if section not in headings(ROOT / page)] == []


def test_links_of_markdown_lead_to_files() -> None:
    links = [(path, match[1]) for path, match in found_by(r"\]\(([\w./-]+)[#)]") if path.suffix == ".md"]
    links = [(path, target) for path, target in links if not is_left_out(target)]
    assert [f"{path}: {target}" for path, target in links if not (path.parent / target).exists()] == []
