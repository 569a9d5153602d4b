"""The data of a class on the web page, in a real browser, with a real cluster."""

from __future__ import annotations

import contextlib
import re
from pathlib import Path
from typing import Any

import pytest

from tests.contrib.kits.applications.depot import HOSTILE, Archive, Depot, Parcel
from tests.kits.real_nodes.processes import WAIT_TIMEOUT
from tests.kits.web.page import TOKEN, BrowserTestCase
from zlayer_consensus import CallFailed, blocking


@pytest.mark.slow
class DataTests(BrowserTestCase):
    def press(self, label: str) -> None:
        self.wait_until(lambda: label in self.text("data"))  # the page loads this part later
        buttons = self.browser.find_elements("css selector", "#data button")
        next(each for each in buttons if each.text == label).click()

    def rows(self, expected: str) -> list[list[str]]:
        """Returns the cells of the data, once these or the note below them have a text."""
        self.wait_until(lambda: expected in self.text("data"))
        rows = "[...document.querySelectorAll('#data tbody tr')]"
        script = f"return {rows}.map((row) => [...row.cells].map((each) => each.textContent))"
        return list(self.browser.execute_script(script))

    def client(self, kind: type) -> Any:
        addresses = [self.cluster.nodes[1].client_address]
        return self.enterContext(blocking.ApplicationClient(kind, addresses, token=TOKEN, timeout=WAIT_TIMEOUT))

    def check_nothing_was_injected(self) -> None:
        self.assertEqual(self.browser.find_elements("tag name", "img"), [])

    def test_page_shows_fields_timers_and_tasks_as_text_and_only_to_a_client_that_may_read(self) -> None:
        self.start("tests.contrib.kits.applications.depot:Depot", 1)
        client = self.client(Depot)
        self.open(1)
        client.propose(Depot.take(Parcel(address=HOSTILE), 25))
        client.propose(Depot.announce(HOSTILE))
        self.wait_until(lambda: "cannot reach" in self.text("task-errors") and "announce" in self.text("methods"))
        self.assertNotIn("_zconsensus", self.text("details"))
        self.press("Show the data")
        self.assertEqual(self.rows("1–3 of 3"), [[HOSTILE, str(2**70 + 1)], ["Köln", "1"], ["", "0"]])
        self.check_nothing_was_injected()
        self.press("parcels")
        self.assertEqual(len(self.rows("1–20 of 25")), 20)
        self.press("Next")
        self.assertEqual([key for key, *_ in self.rows("21–25 of 25")], ["20", "21", "22", "23", "24"])
        self.assertFalse(self.browser.find_element("id", "data-next").is_enabled())
        self.press("Previous")
        self.rows("1–20 of 25")
        self.browser.find_element("id", "data-key").send_keys("22\n")
        self.wait_until(lambda: self.rows("Parcel") == [["22", HOSTILE, "1.10", "s"]])
        self.assertEqual(self.text("data-rows").lower().split()[:4], ["key", "address", "price", "size"])
        client.propose(Depot.grow())
        self.press("parcels")
        self.assertEqual(self.rows("(cut)")[0][2:], ["1.10", "s"])
        self.press("addresses")
        self.assertEqual(self.rows("huge")[-1], ["huge", str(-(10**400))])
        self.press("Timers, schedules and tasks")
        calls = {kind: (call, error) for call, kind, _, _, error in self.rows("announce: 1")}
        self.assertEqual(calls["timer"], (f"announce(address={HOSTILE!r})", ""))
        self.assertEqual(calls["task"][0], f"_mail(address={HOSTILE!r})")
        self.assertIn("OSError: cannot reach <img src=x", calls["task"][1])
        self.check_nothing_was_injected()
        screen = {"width": 360, "height": 740, "deviceScaleFactor": 1, "mobile": True}
        self.browser.execute_cdp_cmd("Emulation.setDeviceMetricsOverride", screen)
        self.assertEqual(self.browser.execute_script("return document.documentElement.scrollWidth"), 360)

        self.cluster.kill(1)
        self.wait_until(lambda: self.text("verdict") == "Not connected")
        self.press("Reload")
        self.wait_until(lambda: "does not respond" in self.text("data-error"))
        configuration = Path(self.cluster.nodes[1].directory, "node.toml")
        configuration.write_text(configuration.read_text().replace('read = [""]\nwrite = [""]', ""))
        self.cluster.restart(1)
        self.wait_until(lambda: self.text("verdict") == "Degraded")  # by the task that fails
        self.open(1, "Degraded")
        self.press("Show the data")
        self.wait_until(lambda: "may not read fields" in self.text("data-error"))
        self.assertNotIn("onerror", self.browser.page_source)
        self.press("Use another token")
        self.wait_until(lambda: self.browser.find_element("id", "token").is_displayed())

    def test_banner_shows_a_failed_release_first_merges_equal_warnings_and_names_the_log(self) -> None:
        self.start("tests.contrib.kits.applications.depot:Depot", 3)
        self.open(1)
        self.cluster.kill(3)
        configuration = Path(self.cluster.nodes[3].directory, "node.toml")
        configuration.write_text(configuration.read_text().replace(":Depot", ":BrokenDepot"))
        self.cluster.restart(3)
        self.wait_until(lambda: "node-3 leads" in self.text("summary"))
        client = self.client(Depot)

        def has_failed() -> bool:
            with contextlib.suppress(CallFailed):
                client.propose(Depot.take(Parcel(address="Bonn")))
            return "which has failed" in self.text("remarks")

        self.wait_until(has_failed)
        failure = "node-3 has the release .*; the traceback is in the log of node-3"
        warning = "node-1 has seen take fail .* The same holds for node-2, node-3. .* log of node-3"
        others = "(\n(?!.* take ).*)*"  # a busy machine adds warnings
        self.wait_until(lambda: bool(re.fullmatch(f"{failure}{others}\n{warning}{others}", self.text("remarks"))))

    def test_page_shows_tables_whatever_their_names(self) -> None:
        self.start("tests.contrib.kits.applications.depot:Archive", 1)
        self.open(1)  # first, because a slow command leaves a warning
        self.client(Archive).propose(Archive.fill())
        self.press("Show the data")
        self.assertEqual(self.rows("Rows: 1–20")[:4], [["NULL"], ["x'ff'"], [str(2**63 - 1)], [HOSTILE]])
        self.press("Next")
        self.assertEqual(self.rows("Rows: 21–24")[-1], ["19"])
        self.press("files")
        self.assertEqual(
            [(row[0][-25:], row[-1]) for row in self.rows("Rows: 1–3")],
            [
                ("(blob of 2,000,000 bytes)", "2000000"),
                ("(blob of 4,000,000 bytes)", "4000000"),
                ("0" * 18 + "… (cut)", "3000"),
            ],
        )
        self.assertNotIn("zconsensus_records", self.text("data"))
        self.check_nothing_was_injected()
