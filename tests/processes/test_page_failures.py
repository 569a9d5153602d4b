"""What the web page says, in a real browser, when its token or its node fails."""

from __future__ import annotations

import re
import shutil
import signal
from pathlib import Path
from typing import Any

import pytest
from selenium.webdriver.support.expected_conditions import element_to_be_clickable, staleness_of
from selenium.webdriver.support.ui import WebDriverWait

from tests.kits.applications import keys
from tests.kits.real_nodes.processes import WAIT_TIMEOUT
from tests.kits.web.browser import start_browser
from tests.kits.web.page import TOKEN, BrowserTestCase
from zlayer_consensus import blocking
from zlayer_consensus.tls import CertificateAuthority

RECORD = """
    window.seen = [];
    const text = (id) => document.getElementById(id).textContent;
    const record = () => seen.push([text('verdict'), text('summary')]);
    new MutationObserver(record).observe(document.body, {childList: true, subtree: true});
"""
ALL_EVENTS = """
    document.querySelector('#more-events[aria-expanded=false]')?.click();
    return document.getElementById('events')?.innerText ?? '';
"""
RECORD_ROLES = """
    window.roles = [];
    const texts = (selector) => [...document.querySelectorAll(selector)].map((each) => each.textContent);
    const record = () => roles.push(texts('#source-text, #verdict, .badge'));
    new MutationObserver(record).observe(document.body, {childList: true, subtree: true});
"""


@pytest.mark.slow
class TokenTests(BrowserTestCase):
    def setUp(self) -> None:
        self.start(keys.NAME, 1)

    def test_text_that_cannot_be_a_token_is_refused_and_the_right_one_then_works(self) -> None:
        self.browser.get(f"{self.cluster.nodes[1].url}/ui/")
        for character, code in ("“", "U+201C"), ("\u200b", "U+200B"), ("é", "U+00E9"), ("🔑", "U+1F511"):
            self.enter(f"{character}{TOKEN}")
            self.assertIn(code, self.text("login-note"))
        self.enter("x" * 20_000)
        self.assertIn("20,000 characters", self.text("login-note"))

        self.enter("an-unknown-token")
        self.wait_until(lambda: "does not know this token" in self.text("login-note"))
        self.enter(TOKEN)
        self.wait_until(lambda: self.text("verdict") == "Healthy")

    def test_token_in_the_address_that_is_too_long_gets_the_form(self) -> None:
        self.browser.get(f"{self.cluster.nodes[1].url}/ui/#token={'x' * 20_000}")
        self.wait_until(lambda: "20,000 characters" in self.browser.find_element("id", "login-note").text)
        self.assertRegex(self.text("login-help"), "^Any client's token will do.*zconsensus init.*tokens/operator")
        self.enter(TOKEN)
        self.wait_until(lambda: self.text("verdict") == "Healthy")

    def test_old_figures_show_their_age_until_they_are_live_again(self) -> None:
        self.open(1)
        age = self.browser.find_element("id", "age")
        self.assertFalse(age.is_displayed())

        self.cluster.kill(1)
        self.wait_until(lambda: re.fullmatch(r"These figures are from [\d:]+, \d+ s ago\.", age.text))
        first = age.text
        self.wait_until(lambda: age.text != first)
        self.assertEqual(age.text.split(",")[0], first.split(",")[0])

        self.cluster.restart(1)
        self.wait_until(lambda: "Live" in self.text("source"))
        self.assertFalse(age.is_displayed())

    def test_form_says_that_its_node_is_down_and_signs_in_when_it_is_back(self) -> None:
        self.browser.get(f"{self.cluster.nodes[1].url}/ui/")
        self.wait_until(self.browser.find_element("id", "token").is_displayed)
        self.cluster.kill(1)
        self.enter(TOKEN)
        silence = f"{self.cluster.nodes[1].client_address} does not respond"
        self.wait_until(lambda: silence in self.browser.find_element("id", "summary").text)  # if visible
        self.assertEqual(self.text("login-note"), "")

        self.cluster.restart(1)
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
        """Return each verdict that the page has shown since it was opened, with its summary."""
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
        self.wait_until(lambda: "has had no quorum" in self.text("remarks"))
        self.assertEqual(self.text("health").count("What to do"), 1)

        self.cluster.restart(2)
        self.cluster.restart(3)
        self.wait_for_view_of_another_member()
        self.assertTrue(self.cluster.nodes[1].running)

    def client(self) -> blocking.ApplicationClient[Any, Any]:
        addresses = [each.client_address for each in self.cluster.nodes.values()]
        return self.enterContext(blocking.ApplicationClient(keys.KEYS, addresses, token=TOKEN, timeout=WAIT_TIMEOUT))

    def let_lead(self, node_id: int) -> None:
        self.client().transfer_leadership(node_id)
        self.wait_until(lambda: self.text("summary").startswith(f"node-{node_id} leads"))

    def test_leader_that_hangs_is_unknown_to_a_new_stream_until_it_has_timed_out(self) -> None:
        self.let_lead(1)
        self.cluster.kill(1, signal.SIGSTOP)
        self.browser.execute_script(RECORD_ROLES)
        self.wait_for_view_of_another_member()

        shown = [
            (verdict, role)
            for source, verdict, role, *_ in self.browser.execute_script("return roles")
            if source.startswith("Live") and self.cluster.nodes[1].client_address not in source
        ]
        self.assertEqual(shown[0], ("Asking the members", "unknown"))
        self.assertEqual({role for _, role in shown}, {"unknown", "silent"})
        self.assertNotIn("Healthy", dict(shown))

    def test_page_leaves_a_follower_that_is_cut_off_from_only_the_leader(self) -> None:
        self.let_lead(3)
        # The leader has a better view, too, and the page takes the first that it gets.
        leader = self.cluster.nodes[3].client_address
        self.browser.execute_cdp_cmd("Network.enable", {})
        self.browser.execute_cdp_cmd("Network.setBlockedURLs", {"urls": [f"*//{leader}/*"]})
        # Only node 1 learns that the leader's certificate is revoked.
        certificates = Path(self.cluster.certificates)
        copy = shutil.copytree(certificates, Path(self.cluster.directory, "copy"))
        CertificateAuthority(copy).revoke(["node-3"])
        (copy / "node-1" / "crl.pem").replace(certificates / "node-1" / "crl.pem")

        address = self.cluster.nodes[2].client_address
        self.wait_until(lambda: address in self.text("source") and self.text("summary").startswith("node-3 leads"))
        self.assertEqual(self.text("members").count("silent"), 0)
        # A node that stalls is called silent, too, so only the last notice counts.
        notices = [summary for verdict, summary in self.seen() if verdict == "Reconnecting"]
        self.assertEqual(notices[-1], f"The page switches to {address}, which reaches more of the cluster.")

    def test_page_says_that_the_others_refuse_its_token_and_takes_another_one(self) -> None:
        for node_id in (2, 3):
            self.cluster.kill(node_id)
            Path(self.cluster.nodes[node_id].directory, "token").write_text("another-token-for-the-page", "ascii")
            self.cluster.restart(node_id)
        self.cluster.kill(1)
        self.wait_until(lambda: "does not accept this page's token" in self.text("summary"))

        self.enter("an-unknown-token")
        self.wait_until(lambda: "do not know this token" in self.text("login-note"))

        self.enter("another-token-for-the-page")
        self.wait_for_view_of_another_member()
        self.assertFalse(self.browser.find_element("id", "token").is_displayed())

    def test_page_that_has_asked_all_members_says_that_none_responds(self) -> None:
        for node_id in self.cluster.nodes:
            self.cluster.kill(node_id)
        self.wait_until(lambda: self.text("summary").startswith("No member responds"))
        self.assertNotIn("certificate", self.text("health"))

    def test_page_at_an_address_that_the_members_do_not_know_blames_only_that_address(self) -> None:
        """As through a tunnel, the other members refuse the page's origin."""
        address = self.cluster.nodes[1].client_address.replace("127.0.0.1", "tunnel.localhost")
        self.browser.get(f"http://{address}/ui/#token={TOKEN}")
        self.wait_until(lambda: self.text("verdict") == "Healthy")
        self.browser.execute_script(
            "const original = fetch; window.called = [];"
            "window.fetch = (url, options) => (called.push(new URL(url).host), original(url, options));"
        )

        self.cluster.kill(1)
        self.wait_until(lambda: self.text("verdict") == "Not connected")
        self.assertRegex(self.text("summary"), f"^{address} does not respond. Other members may still work")
        called = self.wait_until(lambda: self.browser.execute_script("return called"))
        self.assertEqual(set(called), {address})

    def test_page_of_a_removed_node_names_the_pages_of_the_members(self) -> None:
        self.let_lead(2)
        self.client().remove_member(1)
        self.wait_until(lambda: self.text("verdict") == "This node was removed")
        named = [node_id for node_id, each in self.cluster.nodes.items() if each.client_address in self.text("summary")]
        self.assertEqual(named, [2, 3])


@pytest.mark.slow
class CertificateTests(BrowserTestCase):
    def accept_warning(self) -> None:
        for button in ("details-button", "proceed-link"):
            WebDriverWait(self.browser, WAIT_TIMEOUT).until(element_to_be_clickable(("id", button))).click()

    def test_page_links_to_the_members_that_the_browser_may_not_trust_and_switches_once_it_does(self) -> None:
        self.cluster = self.new_cluster(token=TOKEN, application=keys.NAME)
        self.cluster.prepare(3)
        for node_id, node in self.cluster.nodes.items():
            folder = Path(self.cluster.certificates, f"node-{node_id}")
            with Path(node.directory, "node.toml").open("a", encoding="utf-8") as config:
                config.write(f"[tls.client]\ncertificate = '{folder}/certificate.pem'\nkey = '{folder}/key.pem'\n")
            self.cluster.restart(node_id)
        self.browser = start_browser(self.addCleanup)
        for node in self.cluster.nodes.values():
            self.wait_until(lambda node=node: " in term " in Path(node.log_path).read_text("utf-8"))
        first, *others = (f"https://{each.client_address}/ui/" for each in self.cluster.nodes.values())
        self.browser.get(first)
        self.accept_warning()
        self.wait_until(lambda: self.browser.find_element("id", "token"))
        self.enter(TOKEN)
        self.wait_until(lambda: self.text("verdict") == "Healthy")

        self.cluster.kill(1)
        self.wait_until(lambda: self.text("verdict") == "Not connected")
        self.assertIn("may not trust the certificates of the other members", self.text("summary"))
        self.assertNotIn("No member responds", self.text("summary"))
        links = self.browser.find_elements("css selector", "#health a")
        self.assertEqual([each.get_attribute("href") for each in links], others)

        tab = self.browser.current_window_handle
        links[0].click()
        [opened] = self.wait_until(lambda: set(self.browser.window_handles) - {tab})
        self.browser.switch_to.window(opened)
        self.accept_warning()
        self.wait_until(lambda: self.browser.find_element("id", "token"))
        self.browser.switch_to.window(tab)
        self.wait_until(lambda: self.text("verdict") == "Degraded")
        self.assertEqual(self.text("source"), f"Live from {self.cluster.nodes[2].client_address}")
        self.assertEqual(self.browser.find_elements("css selector", "#health a"), [])


@pytest.mark.slow
class NewClusterTests(BrowserTestCase):
    """As after a new run of ``zconsensus dev``, the new cluster has the address of the old one."""

    def test_page_keeps_its_events_through_a_restart_and_drops_them_for_a_cluster_with_new_data(self) -> None:
        self.start(keys.NAME, 1)
        self.open(1)
        self.wait_until(lambda: self.terms() == [1])
        self.cluster.kill(1)
        self.cluster.restart(1)
        self.wait_until(lambda: self.terms() == [2, 1])
        old_plot = self.browser.find_element("css selector", "#commits canvas")

        self.cluster.kill(1)
        shutil.rmtree(Path(self.cluster.nodes[1].directory, "data"))
        self.cluster.restart(1)
        self.wait_until(lambda: self.terms()[:1] == [1])
        self.assertEqual(self.terms(), [1])
        self.assertTrue(staleness_of(old_plot)(self.browser))

    def terms(self) -> list[int]:
        """Return the terms in which the events say that the node has led, the latest first."""
        events = self.browser.execute_script(ALL_EVENTS)
        return [int(each) for each in re.findall(r"is leader in term (\d+)", events)]


@pytest.mark.slow
class WidthTests(BrowserTestCase):
    OVERFLOWING = """
        const isShown = (cell) => cell.closest('thead, tbody').offsetWidth > 1;
        const cells = [...document.querySelectorAll('td, th')].filter(isShown);
        const overflows = (cell) => {
            const range = document.createRange();
            range.selectNodeContents(cell);
            const box = cell.getBoundingClientRect(), content = range.getBoundingClientRect();
            const row = cell.parentElement, padding = parseFloat(getComputedStyle(row).paddingRight);
            if (box.right > row.getBoundingClientRect().right - padding + 1) return true;
            return content.width > 0 && (content.left < box.left - 1 || content.right > box.right + 1);
        };
        return cells.filter(overflows).map((each) => each.textContent);
    """

    def test_tables_fit_every_screen_also_with_the_term_of_a_restored_cluster(self) -> None:
        self.start(keys.NAME, 1)
        self.open(1)
        with blocking.ApplicationClient(
            keys.KEYS, [self.cluster.nodes[1].client_address], token=TOKEN, timeout=WAIT_TIMEOUT
        ) as client:
            client.propose(keys.Put(b"key", b"value"))
        self.wait_until(lambda: "Put" in self.text("methods"))
        self.cluster.kill(1)  # so that the page keeps the following figures
        self.wait_until(lambda: "Live" not in self.text("source"))
        self.browser.execute_script("""
            document.querySelector('td.term').textContent = '1,799,143,587';
            document.querySelector('td.lag').textContent = '120,000';
            document.querySelector('.positions').textContent = 'entry 184,213,007 · snapshot 184,200,000';
            document.querySelector('#methods [data-label=Calls]').textContent = '1,213,007';
        """)

        for width in (320, 360, 401, 600, 721, 768, 820, 1001, 1024, 1280):
            screen = {"width": width, "height": 900, "deviceScaleFactor": 1, "mobile": True}
            self.browser.execute_cdp_cmd("Emulation.setDeviceMetricsOverride", screen)
            self.wait_until(lambda width=width: self.page_width() == width)  # the plots follow a moment later
            self.assertEqual(self.browser.execute_script(self.OVERFLOWING), [], width)

    def page_width(self) -> int:
        return int(self.browser.execute_script("return document.documentElement.scrollWidth"))
