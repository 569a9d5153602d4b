"""What the web page says, in a real browser, when its token or its node fails."""

from __future__ import annotations

import re
import signal
from pathlib import Path

import pytest

from tests.kits.applications import keys
from tests.kits.web.page import TOKEN, BrowserTestCase

RECORD = """
    window.seen = [];
    const text = (id) => document.getElementById(id).textContent;
    const record = () => seen.push([text('verdict'), text('source-text')]);
    new MutationObserver(record).observe(document.body, {childList: true, subtree: true});
"""


@pytest.mark.slow
class TokenTests(BrowserTestCase):
    def setUp(self) -> None:
        self.start(keys.NAME, 1)

    def enter(self, token: str) -> None:
        field = self.browser.find_element("id", "token")
        self.wait_until(field.is_displayed)
        self.browser.execute_script("arguments[0].value = arguments[1]", field, token)
        field.send_keys("\n")

    def test_token_with_a_foreign_character_is_refused_and_the_right_one_then_works(self) -> None:
        self.browser.get(f"{self.cluster.nodes[1].url}/ui/")
        for character, code in ("“", "U+201C"), ("\u200b", "U+200B"), ("é", "U+00E9"), ("🔑", "U+1F511"):
            self.enter(f"{character}{TOKEN}")
            self.assertIn(code, self.text("login-note"))

        self.enter("an-unknown-token")
        self.wait_until(lambda: "does not know this token" in self.text("login-note"))
        self.enter(TOKEN)
        self.wait_until(lambda: self.text("verdict") == "Healthy")

    def test_title_loses_its_verdict_when_the_token_is_revoked(self) -> None:
        self.open(1)
        self.wait_until(lambda: self.browser.title.startswith("Healthy"))

        Path(self.cluster.nodes[1].directory, "token").write_text("another-token-for-the-page", encoding="ascii")
        self.wait_until(self.browser.find_element("id", "token").is_displayed)
        self.assertRegex(self.browser.title, "^Token needed")


@pytest.mark.slow
class NodeTests(BrowserTestCase):
    def setUp(self) -> None:
        self.start(keys.NAME, 3)
        self.open(1)
        self.browser.execute_script(RECORD)

    def seen(self) -> list[list[str]]:
        """Return each verdict that the page has shown since it was opened, with what it said about its source."""
        return list(self.browser.execute_script("return seen"))

    def wait_for_view_of_another_member(self) -> None:
        address = self.cluster.nodes[1].client_address
        self.wait_until(lambda: self.text("verdict") == "Degraded" and address not in self.text("source"))
        self.wait_until(lambda: "node-1 does not respond" in self.text("remarks"))

    def test_node_that_is_stopped_does_not_blame_the_others(self) -> None:
        self.cluster.kill(1, signal.SIGTERM)
        self.wait_for_view_of_another_member()
        self.assertNotIn("No quorum at node-1", [verdict for verdict, _ in self.seen()])

    def test_page_is_not_live_while_it_still_tries_the_members_that_are_paused(self) -> None:
        for node_id in self.cluster.nodes:
            self.cluster.kill(node_id, signal.SIGSTOP)
        self.wait_until(lambda: "Live" not in self.text("source"))
        self.assertRegex(self.browser.title, "^Reconnecting")
        self.assertNotIn("Not connected", [verdict for verdict, _ in self.seen()])

        for node_id in self.cluster.nodes:
            self.cluster.kill(node_id, signal.SIGCONT)
        self.wait_until(lambda: self.text("verdict") == "Healthy" and "Live" in self.text("source"))

    def test_node_that_is_cut_off_speaks_for_itself_until_a_member_with_a_quorum_responds(self) -> None:
        for node_id in self.cluster.nodes:
            self.cluster.kill(node_id)
        # Without TLS, it can exchange nothing with the other members.
        config = Path(self.cluster.nodes[1].directory, "node.toml")
        plain = re.sub(r"(?s)(?<=\[tls\.peer]\n).*?(?=\[advertise)", "insecure = true\n", config.read_text("utf-8"))
        config.write_text(plain, encoding="utf-8")
        self.cluster.restart(1)
        self.wait_until(lambda: self.text("verdict") == "No quorum at node-1")
        self.assertRegex(self.text("summary"), "^node-1 reaches 1 of 3 voters and needs 2.*may still have a quorum")

        self.cluster.restart(2)
        self.cluster.restart(3)
        self.wait_for_view_of_another_member()
        self.assertTrue(self.cluster.nodes[1].running)


@pytest.mark.slow
class WidthTests(BrowserTestCase):
    OVERFLOWING = """
        const cells = [...document.querySelectorAll('.members :is(th, td)')].filter((each) => each.offsetWidth > 1);
        const overflows = (cell) => {
            const range = document.createRange();
            range.selectNodeContents(cell);
            const box = cell.getBoundingClientRect(), content = range.getBoundingClientRect();
            return content.width > 0 && (content.left < box.left - 1 || content.right > box.right + 1);
        };
        return cells.filter(overflows).map((each) => each.textContent);
    """

    def test_members_fit_every_screen_also_with_the_term_of_a_restored_cluster(self) -> None:
        self.start(keys.NAME, 1)
        self.open(1)
        self.cluster.kill(1)  # so that the page keeps the following figures
        self.wait_until(lambda: "Live" not in self.text("source"))
        self.browser.execute_script("""
            document.querySelector('td.term').textContent = '1,799,143,587';
            document.querySelector('td.lag').textContent = '120,000';
            document.querySelector('.positions').textContent = 'entry 184,213,007 · snapshot 184,200,000';
        """)

        for width in (360, 600, 721, 768, 820, 1001, 1024, 1280):
            screen = {"width": width, "height": 900, "deviceScaleFactor": 1, "mobile": True}
            self.browser.execute_cdp_cmd("Emulation.setDeviceMetricsOverride", screen)
            self.wait_until(lambda width=width: self.page_width() == width)  # the plots follow a moment later
            self.assertEqual(self.browser.execute_script(self.OVERFLOWING), [], width)

    def page_width(self) -> int:
        return int(self.browser.execute_script("return document.documentElement.scrollWidth"))
