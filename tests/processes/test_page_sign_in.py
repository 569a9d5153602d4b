"""How a browser signs in to the web page of a node that names no clients."""

from __future__ import annotations

import pytest

from tests.kits.applications import keys
from tests.kits.real_nodes.deployment import request, wait_for
from tests.kits.real_nodes.local_cluster import LocalNode
from tests.kits.real_nodes.own_user import own_header
from tests.kits.web.browser import start_browser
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

    def test_whole_address_in_the_form_signs_in(self) -> None:
        self.start(keys.NAME, 1)
        page = f"{self.cluster.nodes[1].url}/ui/"
        self.browser.get(page)
        self.enter("file:///tmp/dev/page.html")
        self.assertIn("Open it in the browser", self.text("login-note"))
        self.enter(f"http://127.0.0.1:1/ui/#token={TOKEN}")
        self.assertIn("This address is for 127.0.0.1:1", self.text("login-note"))
        self.assertIsNone(self.browser.execute_script("return sessionStorage.getItem('token')"))

        self.enter(f" {page}#token={TOKEN} ")
        self.wait_until(lambda: "node-1 leads" in self.text("summary"))

    def start_without_clients(self, size: int) -> LocalNode:
        """Open the page of the first node, and return that node."""
        self.cluster = self.new_cluster(application=keys.NAME, anonymous=False)
        self.cluster.start(size)
        self.browser = start_browser(self.addCleanup)
        node = self.cluster.nodes[1]
        wait_for(lambda: request(int(node.client_address.rpartition(":")[2]), path="/ready")[0] == 200)

        self.browser.get(f"{node.url}/ui/")
        return node

    def test_form_names_the_command_takes_its_header_and_says_when_that_has_ended(self) -> None:
        node = self.start_without_clients(1)
        self.wait_until(self.browser.find_element("id", "token").is_displayed)
        self.assertIn("Open the address that zconsensus dev has printed", self.text("login-help"))
        self.assertIn(f"what zconsensus token {node.client_address} prints", self.text("login-help"))
        self.assertNotIn("Any client", self.text("login"))

        self.enter(f"Authorization: {own_header(node.client_address)['Authorization']}")
        self.wait_until(lambda: "node-1 leads" in self.text("summary"))

        self.cluster.kill(1)
        self.cluster.restart(1)
        self.wait_until(lambda: "former run has ended" in self.browser.find_element("id", "login-note").text)

    def test_token_for_one_run_goes_to_no_other_port(self) -> None:
        """Any user can listen at the port of a member that is down."""
        node = self.start_without_clients(2)
        field = self.browser.find_element("id", "token")
        self.wait_until(field.is_displayed)
        self.browser.execute_script(
            "const original = fetch; window.called = [];"
            "window.fetch = (url, options) => (called.push(new URL(url).host), original(url, options));"
        )
        field.send_keys(own_header(node.client_address)["Authorization"].split()[-1] + "\n")
        self.wait_until(lambda: "leads" in self.text("summary"))

        self.cluster.kill(1)
        self.wait_until(lambda: self.text("verdict") == "Not connected")
        self.assertEqual(set(self.browser.execute_script("return called")), {node.client_address})
        self.assertRegex(self.text("summary"), f"^{node.client_address} does not respond. Other members may still work")
