"""The store on the web page, in a real browser, with a real node."""

from __future__ import annotations

import pytest

from tests.kits.web.page import BrowserTestCase


@pytest.mark.slow
class PageTests(BrowserTestCase):
    def test_page_shows_the_status_of_the_store(self) -> None:
        self.start("kv", 1)
        self.open(1)
        shown = (
            "Application at node-1 Revision 1 Compacted revision 1 Keys 0 Leases 0 Watches 0 Memory 0 B Quota 1.1 GB"
        )
        self.assertEqual(" ".join(self.text("application-status").split()), shown)
        messages = [line["message"] for line in self.browser.get_log("browser")]
        self.assertEqual([each for each in messages if " 401 " not in each], [])
