"""A base class for tests of the web page in a real browser, with a real cluster."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from selenium.common.exceptions import TimeoutException
from selenium.webdriver.support.ui import WebDriverWait

from tests.kits.real_nodes.deployment import request, wait_for
from tests.kits.real_nodes.processes import WAIT_TIMEOUT, ProcessesTestCase
from tests.kits.web.browser import MISSING, PROGRAMS, start_browser

TOKEN = "a-token-for-the-page"


class BrowserTestCase(ProcessesTestCase):
    """There are few tests, because a browser and a cluster take seconds to start."""

    if None in PROGRAMS:
        skip = MISSING

    def start(self, application: str, size: int) -> None:
        self.cluster = self.new_cluster(token=TOKEN, application=application)
        self.cluster.start(size)
        self.browser = start_browser(self.addCleanup)
        port = int(self.cluster.nodes[1].client_address.rpartition(":")[2])
        wait_for(lambda: request(port, path="/ui/")[0] == 200)

    def text(self, element: str) -> str:
        return str(self.browser.execute_script("return document.getElementById(arguments[0]).innerText", element))

    def wait_until(self, condition: Callable[[], object]) -> Any:
        """Returns the first true result of the condition."""
        try:
            return WebDriverWait(self.browser, WAIT_TIMEOUT, 0.1).until(lambda _: condition())
        except TimeoutException as error:
            error.add_note(f"{self.text('health')!r}, {self.text('source')!r}, {self.text('members')!r}")
            raise

    def enter(self, text: str) -> None:
        """Pastes a text into the form, as soon as that is shown, and submits it."""
        field = self.browser.find_element("id", "token")
        self.wait_until(field.is_displayed)
        self.browser.execute_script("arguments[0].value = arguments[1]", field, text)
        field.send_keys("\n")

    def open(self, node_id: int, verdict: str = "Healthy") -> None:
        """Opens the page of a node. The browser keeps the token for pages of the same node."""
        self.browser.get(f"{self.cluster.nodes[node_id].url}/ui/")
        token = self.browser.find_element("id", "token")
        self.wait_until(lambda: token.is_displayed() or self.text("verdict") == verdict)
        if token.is_displayed():
            token.send_keys(TOKEN + "\n")
            self.wait_until(lambda: self.text("verdict") == verdict)
