"""The Python fragments in the toolkit's pages match the real API."""

from __future__ import annotations

import pytest
from twisted.trial.unittest import SynchronousTestCase

from tests import DOCS
from tests.kits.examples import example
from tests.kits.fragments import OBJECTS, PACKAGES, run_fragments
from tests.kits.shell_blocks import is_of_contrib


class FragmentsTests(SynchronousTestCase):
    @pytest.mark.slow
    def test_documentation_code_fragments_match_the_public_api_signatures(self) -> None:
        example("stock")  # fragments import it
        pages = [page for page in DOCS.rglob("*.rst") if not is_of_contrib(page)]
        run_fragments(self, pages, PACKAGES, OBJECTS)
