"""The address with which ``zconsensus dev`` signs a browser in to the web page."""

from __future__ import annotations

import pytest

from tests.kits.applications import keys
from tests.kits.web.page import TOKEN, BrowserTestCase


@pytest.mark.slow
class SignInTests(BrowserTestCase):
    def test_token_in_the_fragment_signs_in_and_leaves_the_address(self) -> None:
        self.start(keys.NAME, 1)
        page = f"{self.cluster.nodes[1].url}/ui/"
        self.browser.get(f"{page}#token=of-a-former-run")
        self.wait_until(lambda: "does not know this token" in self.text("login-note"))
        self.browser.get(f"{page}#token={TOKEN}")  # only the fragment differs, so the browser loads nothing
        self.wait_until(lambda: "node-1 leads" in self.text("summary"))
        self.assertEqual(self.browser.current_url, page)
