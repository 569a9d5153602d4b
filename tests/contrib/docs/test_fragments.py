"""The Python fragments in the pages of contrib match the real API."""

from __future__ import annotations

import pytest
from twisted.trial.unittest import SynchronousTestCase

from tests import DOCS
from tests.kits.examples import example
from tests.kits.fragments import OBJECTS, PACKAGES, run_fragments
from zlayer_consensus.contrib.kv import KeyValueClient


class FragmentsTests(SynchronousTestCase):
    @pytest.mark.slow
    def test_documentation_code_fragments_match_the_public_api_signatures(self) -> None:
        for name in ("seats", "jobs", "bookshop"):  # fragments import them
            example(name)
        pages = (DOCS / "contrib").glob("*.rst")
        run_fragments(self, pages, (".contrib.kv", *PACKAGES), {**OBJECTS, "client": KeyValueClient})
