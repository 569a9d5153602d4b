"""What the plots of the web page show of an outage and of a slow member, in a real browser."""

from __future__ import annotations

import re
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.kits.applications import sleeper
from tests.kits.real_nodes.processes import WAIT_TIMEOUT
from tests.kits.web.page import TOKEN, BrowserTestCase
from zlayer_consensus import blocking

RECORD = """
    window.recorded = [];
    const note = (changes) => recorded.push(...changes.map((each) => each.addedNodes[0].textContent));
    new MutationObserver(note).observe(document.querySelector(`#${arguments[0]} .value`), {childList: true});
"""
MOVE_POINTER = """
    const figure = document.getElementById(arguments[0]);
    const area = figure.querySelector('.u-over'), box = area.getBoundingClientRect();
    const readouts = [];
    for (let x = 1; x < box.width; x += 2) {
        const place = {clientX: box.left + x, clientY: box.top + 5, movementX: 1};
        area.dispatchEvent(new MouseEvent('mousemove', {...place, bubbles: true}));
        readouts.push(figure.querySelector('.value').textContent);
    }
    return readouts;
"""


@pytest.mark.slow
class PlotTests(BrowserTestCase):
    def setUp(self) -> None:
        self.start(sleeper.NAME, 3)
        self.open(1)

    def propose(self, count: int, command: sleeper.Sleep, node_id: int) -> None:
        addresses = [self.cluster.nodes[node_id].client_address]
        with (
            blocking.ApplicationClient(sleeper.SLEEPER, addresses, token=TOKEN, timeout=WAIT_TIMEOUT) as client,
            ThreadPoolExecutor(20) as threads,
        ):
            list(threads.map(client.propose, [command] * count))

    def record(self, plot: str) -> None:
        """From now on, note the readout of each value that a plot gets."""
        self.browser.execute_script(RECORD, plot)

    def recorded(self) -> list[str]:
        return list(self.browser.execute_script("return recorded"))

    def test_outage_is_a_gap_and_old_entries_do_not_count_as_commits_after_it(self) -> None:
        self.propose(100, sleeper.Sleep(), 1)
        for node_id in self.cluster.nodes:
            self.cluster.kill(node_id)
        self.wait_until(lambda: "Live" not in self.text("source"))
        self.record("commits")
        self.cluster.restart(1)
        self.wait_until(lambda: self.text("verdict") == "No quorum at node-1")
        self.assertEqual(set(self.recorded()), {"–"})

        self.browser.refresh()  # so that the page knows only the commit index of a node that has just started
        self.wait_until(lambda: self.text("verdict") == "No quorum at node-1")
        self.record("commits")
        self.cluster.restart(2)
        self.wait_until(lambda: sum(each.isdecimal() for each in self.recorded()) >= 2)
        self.assertLessEqual(_highest(self.recorded()), 10)

    def test_lag_of_entries_that_are_not_applied_is_still_there_after_a_reload(self) -> None:
        leader = int(self.wait_until(lambda: re.match(r"node-(\d+) leads", self.text("summary")))[1])
        slow = self.cluster.nodes[3 if leader == 2 else 2].process
        assert slow is not None
        self.record("lag")
        self.propose(400, sleeper.Sleep(slow.pid, 0.02), leader)
        self.wait_until(lambda: _highest(self.recorded()) >= 100 and self.recorded()[-1] == "0")

        self.browser.refresh()
        self.wait_until(lambda: self.text("verdict") == "Healthy")
        self.assertGreaterEqual(_highest(self.browser.execute_script(MOVE_POINTER, "lag")), 50)


def _highest(readouts: list[str]) -> int:
    return max((int(each) for each in readouts if each.isdecimal()), default=0)
