"""The sites of twisted.web that users copy."""

from __future__ import annotations

import re

from tests import DOCS, ROOT
from tests.kits.examples import EXAMPLES


def test_no_site_parses_forms_which_would_let_a_visitor_block_its_node() -> None:
    files = [ROOT / "README.md", *DOCS.rglob("*.rst"), *EXAMPLES.rglob("*.py"), *EXAMPLES.rglob("*.tac")]
    sites = [line for each in files for line in re.findall(r"Site\((?!Site\)).*", each.read_text("utf-8"))]
    assert sites
    assert [line for line in sites if "parsePOSTFormSubmission=False" not in line] == []
