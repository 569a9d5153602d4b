"""The manual gives the limits that the code has."""

from __future__ import annotations

from tests import DOCS
from zlayer_consensus._encoding.json import _MAX_VALUES
from zlayer_consensus._encoding.plain import MAX_DEPTH, MAX_REQUEST_DEPTH


def test_manual_names_the_limits_of_nesting() -> None:
    words = (word for page in DOCS.rglob("*.rst") for word in page.read_text(encoding="utf-8").split())
    manual = " ".join(words)
    assert f"nested {MAX_REQUEST_DEPTH} levels deep in a command or a query, and {MAX_DEPTH} levels in a" in manual


def test_page_on_limits_names_the_values_of_a_call_in_json() -> None:
    page = " ".join((DOCS / "reference" / "limits.rst").read_text(encoding="utf-8").split())
    assert f"<json-calls>` can contain {_MAX_VALUES:,}." in page
