"""Each page that a message, a docstring, a runbook or a link of Markdown names exists."""

import ast
import re
from functools import cache
from pathlib import Path

from tests import DOCS, ROOT

FOLDERS = ("zlayer_consensus", "twisted", "docs", "examples", "benchmarks", "tests")
SUFFIXES = (".py", ".tac", ".rst", ".md", ".yml", ".yaml", ".toml", ".cfg", ".conf", ".js", ".html", ".mk")
PAGE = r"docs/[\w/-]+\.rst"
PACKAGE = ROOT / "zlayer_consensus"


def strings_in(source: str) -> str:
    """Return the strings of a module, each on one line, with adjacent literals joined, and ``{}`` for a field."""
    strings = []
    nodes = [ast.parse(source)]
    while nodes:
        node = nodes.pop()
        if isinstance(node, ast.JoinedStr):
            strings.append("".join(part.value if isinstance(part, ast.Constant) else "{}" for part in node.values))
        elif isinstance(node, ast.Constant) and isinstance(node.value, str):
            strings.append(node.value)
        else:
            nodes.extend(ast.iter_child_nodes(node))
    return "\n".join(" ".join(each.split()) for each in strings)


@cache
def texts() -> list[tuple[Path, str]]:
    """Return the text of each file. A module also has its strings, in which a name may span several lines."""
    files = [*ROOT.glob("*"), *(path for folder in FOLDERS for path in (ROOT / folder).rglob("*"))]
    files = [path for path in files if path.suffix in SUFFIXES and "_build" not in path.parts]
    files.remove(Path(__file__))

    found = []
    for path in [*files, ROOT / "Makefile", ROOT / ".ci" / "run"]:
        text = path.read_text(encoding="utf-8")
        found.append((path, text))
        if path.suffix == ".py" and re.search(r"\.rst\b|documentation", text):
            found.append((path, strings_in(text)))
    return found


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


def anchors(page: Path) -> list[str]:
    """Return the anchors that a code host gives the sections of a page."""
    return [re.sub(r"[^\w -]", "", heading).lower().replace(" ", "-") for heading in headings(page)]


def test_named_pages_exist() -> None:
    named = [(path, match[0]) for path, match in found_by(PAGE) if not is_left_out(match[0])]
    assert [f"{path}: {page}" for path, page in named if not (ROOT / page).is_file()] == []


def test_package_names_each_page_by_a_path_that_is_written_out() -> None:
    """No test could check a path that the code puts together from parts."""
    named = [(path, match[0]) for path, match in found_by(r"[\w/{}%-]*\.rst\b") if path.is_relative_to(PACKAGE)]
    assert [f"{path}: {name}" for path, name in named if not re.fullmatch(PAGE, name)] == []


def test_sections_that_are_named_without_their_page_exist() -> None:
    known = {heading for page in DOCS.rglob("*.rst") for heading in headings(page)}
    named = found_by(r'"([^"\n]+)" in the documentation')
    assert [f"{path}: {match[1]}" for path, match in named if match[1] not in known] == []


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


def test_links_of_markdown_lead_to_sections_of_pages() -> None:
    links = [(path, match) for path, match in found_by(r"\]\(([\w./-]+\.rst)#([\w-]+)\)") if path.suffix == ".md"]
    links = [(path, match) for path, match in links if not is_left_out(match[1])]
    assert [f"{path}: {match[0]}" for path, match in links if match[2] not in anchors(path.parent / match[1])] == []
