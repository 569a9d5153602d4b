"""The web page in a real browser, with a real cluster."""

from __future__ import annotations

import json
import re
import time
from typing import Any

import pytest

from tests.kits.applications import keys
from tests.kits.real_nodes.processes import WAIT_TIMEOUT
from tests.kits.web.page import TOKEN, BrowserTestCase
from zlayer_consensus import blocking
from zlayer_consensus._util.histogram import BOUNDS, Histogram
from zlayer_consensus.node._base._problems import CALLS_FAIL


@pytest.mark.slow
class PageTests(BrowserTestCase):
    def setUp(self) -> None:
        self.start(keys.NAME, 3)

    def leader(self) -> int:
        """Returns the leader's id, once the page names one."""
        return int(self.wait_until(lambda: re.match(r"node-(\d+) leads", self.text("summary")))[1])

    def judge(self, members: list[dict[str, Any]], *quorums: list[int]) -> list[Any]:
        """Returns health, verdict and remarks for a cluster in which a majority of each quorum is needed."""
        judged = self.browser.execute_async_script(
            "const [state, done] = arguments; import('/ui/cluster.js').then((each) => done(each.judge(state)))",
            {"node": 1, "members": members, "quorums": quorums},
        )
        return [judged[key] for key in ("health", "verdict", "remarks")]

    def check_verdicts(self) -> None:
        """Checks what the page says about cluster states that would take long to set up."""

        def member(node_id: int, role: str = "follower", votes: bool = True, **status: Any) -> dict[str, Any]:
            replication = {each: {"match_index": 9, "state": "replicate"} for each in (1, 2, 3, 4) if each != node_id}
            status = {
                "role": role,
                "term": 5,
                "last": {"index": 9},
                "replication": replication,
                "problems": [],
            } | status
            return {"id": node_id, "name": f"n{node_id}", "votes": votes, "silence": None, "status": status}

        def silent(node_id: int) -> dict[str, Any]:
            return {**member(node_id), "silence": "no answer"}

        def problem(kind: str, text: str) -> dict[str, Any]:
            return {"full": kind == "disk_full", "problems": [{"kind": kind, "text": text, "remedy": "act"}]}

        full, late = problem("disk_full", "has a full disk"), problem("not_ready", "is late")
        failure = {"kind": CALLS_FAIL.name, "subject": "All", "text": "has seen All fail", "remedy": CALLS_FAIL.remedy}
        lead, two, three = member(1, "leader"), member(2), member(3)
        for members, health, verdict, remarks in (
            ([lead, two, three], "good", "Healthy", []),
            ([lead, two, silent(3)], "warn", "Degraded", ["n3 does not respond"]),
            ([lead, silent(2), silent(3)], "bad", "No quorum at n1", ["n2 does not respond. The same holds for n3"]),
            ([member(1), two, three], "warn", "Electing a leader", []),
            ([member(1, leader_id=3), member(2, leader_id=3), silent(3)], "warn", "Electing a leader",
             ["n3 does not respond"]),
            ([member(1), member(2, leader_id=3), silent(3)], "warn", "No leader at n1", ["n3 does not respond"]),
            ([lead, two, {**three, "status": None}], "unknown", "Asking the members", []),
            ([member(1, votes=False, **problem("no_data", "has no data"))], "warn", "Not in a cluster", []),
            ([lead, two, {**silent(3), "data_lost": True}], "warn", "Degraded",
             ["n3 runs without its data. What to do: see its log, or zconsensus status"]),
            ([lead, two, member(3, **full)], "warn", "Degraded", ["n3 has a full disk. What to do: act"]),
            ([lead, member(2, **full), silent(3)], "bad", "Disks full",
             ["n3 does not respond", "n2 has a full disk. What to do: act"]),
            ([lead, two, three, member(4, votes=False, **late)], "good", "Healthy",
             ["n4 is late. What to do: act"]),
            ([lead, two, member(3, **late)], "warn", "Degraded", ["n3 is late. What to do: act"]),
            ([lead, two, member(3, problems=[failure], tracebacks=["All"])], "warn", "Degraded",
             ["n3 has seen All fail. What to do: fix the application; the cause is in the log of n3"]),
        ):  # fmt: skip
            voters = [each["id"] for each in members if each["votes"]]
            self.assertEqual(self.judge(members, *filter(None, [voters])), [health, verdict, remarks])
        for members, remedy in (
            ([lead, two, silent(3)], "zconsensus doctor"),
            ([lead, silent(2), silent(3)], "start those that are down"),
            ([member(1), two, three], "wait a few seconds"),
        ):
            state = {"node": 1, "members": members, "quorums": [[1, 2, 3]]}
            self.assertIn(remedy, self.call("cluster.judge(given[0]).remedy", state))
        alone = problem("no_quorum", "has had no quorum")
        for members, remedy in (
            ([member(1, **alone), silent(2), silent(3)], "start those that are down"),
            ([member(1, **alone), member(2, leader_id=3), silent(3)], "between these two members"),
            ([member(1, **alone), member(2, **alone), silent(3)], "^act$"),
        ):
            judged = self.call("cluster.judge(given[0])", {"node": 1, "members": members, "quorums": [[1, 2, 3]]})
            self.assertRegex(judged["remedy"], remedy)
            self.assertRegex(" ".join(judged["remarks"]), "^(?!.*What to do).*n1 has had no quorum")
        replacement = [1, 2, 3], [1, 2, 4]
        self.assertEqual(self.judge([lead, two, silent(3), silent(4)], *replacement)[1], "Degraded")
        self.assertEqual(self.judge([lead, silent(2), three, silent(4)], *replacement)[1], "No quorum at n1")

    def call(self, script: str, *arguments: Any) -> Any:
        """Returns the value of an expression, in which ``cluster`` and ``plots`` are these modules of the page."""
        return self.browser.execute_async_script(
            "const given = [...arguments], done = given.pop();"
            "Promise.all([import('/ui/cluster.js'), import('/ui/plots.js')])"
            f".then(async ([cluster, plots]) => done(await ({script})), (error) => done(`${{error}}`))",
            *arguments,
        )

    def check_lag(self) -> None:
        """A new leader knows nothing of a dead member's log. Member 6 has the log, and has not applied it."""
        replication = {each: {"match_index": 650 if each in (2, 5) else 0, "state": "probe"} for each in range(2, 7)}
        replication[6] = {"match_index": 700, "state": "replicate"}
        leader = {"role": "leader", "last": {"index": 700}, "commit_index": 640, "replication": replication}
        members = [
            {"id": 1, "status": leader},
            {"id": 2, "status": {"last": {"index": 600}, "last_applied": 600}},
            {"id": 3, "status": {"last": {"index": 10}}, "silence": "refused"},
            {"id": 4, "status": None, "silence": "refused"},
            {"id": 5, "status": {"last": {"index": 650}}, "silence": "another incarnation", "data_lost": True},
            {"id": 6, "status": {"last": {"index": 700}, "last_applied": 40}},
        ]
        lags = self.call("[...cluster.lags(given[0])]", members)
        self.assertEqual(lags, [[2, 50], [3, 690], [4, None], [5, 700], [6, 600]])

    def check_quantiles(self) -> None:
        """The page has its own copy of the bounds of the buckets."""
        estimate = "[0.5, 0.99].map((each) => cluster.quantile(given[0], each))"
        histogram = Histogram()
        self.assertEqual(self.call(estimate, histogram.counts), [None, None])
        for seconds in [0.003] * 80 + [0.1] * 20:
            histogram.add(seconds)
        self.assertEqual(self.call(estimate, histogram.counts), [2 + 2 * 50 / 80, 64 + 64 * 19 / 20])
        for _ in range(2):
            histogram.add(100.0)
        self.assertEqual(self.call(estimate, histogram.counts)[1], 1000 * BOUNDS[-1])

    def write(self, node_id: int) -> None:
        with blocking.ApplicationClient(
            keys.KEYS, [self.cluster.nodes[node_id].client_address], token=TOKEN, timeout=WAIT_TIMEOUT
        ) as client:
            client.propose(keys.Put(b"key", b"value"))

    def latency_at(self, fraction: float) -> str:
        """Points at the plot of latencies, and returns its readout."""
        script = """
            const area = document.querySelector('#latency .u-over'), box = area.getBoundingClientRect();
            const place = {clientX: box.left + arguments[0] * box.width, clientY: box.top + 5, movementX: 1};
            area.dispatchEvent(new MouseEvent('mousemove', {...place, bubbles: true}));
            return document.querySelector('#latency .value').textContent"""
        return str(self.browser.execute_script(script, fraction))

    def check_member_names(self) -> None:
        for line, shown in (
            ("node 1 follows node 12 in term 1", "a follows b in term 1"),
            ("Node 1 (a) at h:1 is a voter now. Voters: 1, 7, 12", "a at h:1 is a voter now. Voters: a, 7, b"),
            ("node 7 (gone) was removed; node 1 (of 3) stays", "node 7 (gone) was removed; a (of 3) stays"),
        ):
            self.assertEqual(self.call("cluster.withNames(given[0], new Map([[1, 'a'], [12, 'b']]))", line), shown)

    def check_labels_fit(self) -> None:
        """Labels end at the axis, so they are clipped if they are wider than the space before it."""
        margin = self.call("""(async () => {
            const figure = document.getElementById('latency').cloneNode(true);
            figure.querySelector('.plot').replaceChildren();
            document.getElementById('plots').append(figure);
            const context = figure.ownerDocument.createElement('canvas').getContext('2d');
            context.font = '11px system-ui, sans-serif';
            new plots.Plot(figure, {least: 10, show: () => '', scale: () => '8888 ms'})
                .add(1, new Map([['accent', 5]]));
            await new Promise(requestAnimationFrame);
            const left = figure.querySelector('.u-over').offsetLeft;
            figure.remove();
            return left - context.measureText('8888 ms').width;
        })()""")
        self.assertGreaterEqual(margin, 5)

    def painted_pixels(self, values: list[int | None], step: int = 1) -> int:
        """Plots values that are some seconds apart, and returns how many pixels have the colour of the line."""
        script = """(async () => {
            const figure = document.getElementById('latency').cloneNode(true);
            figure.querySelector('.plot').replaceChildren();
            document.getElementById('plots').append(figure);
            const plot = new plots.Plot(figure, {least: 10, show: () => ''});
            given[0].forEach((value, at) => plot.add(at * given[1], new Map([['accent', value]])));
            await new Promise(requestAnimationFrame);
            const canvas = figure.querySelector('canvas');
            const context = canvas.getContext('2d');
            const pixels = () => new Uint32Array(context.getImageData(0, 0, canvas.width, canvas.height).data.buffer);
            const plotted = pixels();
            // The canvas translates the colour into the value of a pixel.
            context.fillStyle = getComputedStyle(figure).getPropertyValue('--accent');
            context.fillRect(0, 0, 1, 1);
            const [accent] = pixels();
            figure.remove();
            return plotted.filter((pixel) => pixel === accent).length;
        })()"""
        return int(self.call(script, values, step))

    def check_rare_samples_are_visible(self) -> None:
        """A quiet cluster has a latency only for the few seconds in which it had a write."""
        quiet = [None] * 140
        self.assertEqual(self.painted_pixels([*quiet, *quiet]), 0)
        self.assertGreaterEqual(self.painted_pixels([*quiet, 5, *quiet]), 12)
        self.assertGreaterEqual(self.painted_pixels([*quiet, 5, 5, *quiet]), 12)
        self.assertGreaterEqual(self.painted_pixels([*quiet, 5]), 12)

    def check_no_line_crosses_a_time_without_values(self) -> None:
        line = self.painted_pixels([5] * 31, step=2)
        two_dots = self.painted_pixels([5, 5], step=60)
        self.assertLess(two_dots, line / 3)

    def test_page_shows_cluster_state_and_switches_to_another_node_when_its_node_is_killed(self) -> None:
        """One browser session covers the whole page, including the token prompt, the plots and the phone layout."""
        self.open(1)
        leader = self.leader()
        self.wait_until(lambda: self.text("members").count("follower") == 2)
        self.assertEqual([each.text for each in self.browser.find_elements("css selector", "td.version")], ["1"] * 3)
        shown = " ".join(self.text("application-status").split())
        self.assertRegex(shown, "^Application at node-1 .*[Cc]ount.? 0.* [Rr]evision.? 0")
        # A slow start has more events than the page shows at first.
        self.browser.execute_script("document.getElementById('more-events').click()")
        self.wait_until(lambda: f"node-{leader} is leader in term" in self.text("events"))
        messages = [line["message"] for line in self.browser.get_log("browser")]
        of_page = [each for each in messages if not each.startswith("chrome://")]  # the browser's start page logs, too
        self.assertEqual([each for each in of_page if " 401 " not in each], [])

        self.check_verdicts()
        self.check_lag()
        self.check_quantiles()
        self.check_member_names()
        self.check_labels_fit()
        self.check_rare_samples_are_visible()
        self.check_no_line_crosses_a_time_without_values()
        # For long enough that a sample of each member's history lies between two writes.
        for _ in range(5):
            self.write(leader)
            time.sleep(1)
        self.open(leader)
        self.assertIn(f"node-{leader} counts these calls since its start", self.text("application-status"))
        self.cluster.kill(leader)
        self.wait_until(lambda: self.leader() != leader and self.text("verdict") == "Degraded")
        self.assertNotIn(self.cluster.nodes[leader].client_address, self.text("source"))
        sent = [json.loads(line["message"])["message"]["params"] for line in self.browser.get_log("performance")]
        self.assertTrue(any("X-ZLayer-Cluster" in each.get("request", {}).get("headers", ()) for each in sent))
        self.wait_until(lambda: f"node-{leader} does not respond" in self.text("remarks"))
        self.wait_until(lambda: re.match("What to do: .*zconsensus doctor", self.text("remedy")))
        # The dead member lacks the new leader's first entry. The node may have forgotten its last status by now.
        self.open(self.leader(), "Degraded")
        self.wait_until(lambda: self.text("lag").split()[-1] not in ("0", "–", "leader"))
        # The writes were made before this page was opened, and before their leader died.
        self.assertRegex(" ".join(self.latency_at(at / 100) for at in range(1, 100)), r"[\d.]+ · [\d.]+ m?s")

        screen = {"width": 360, "height": 740, "deviceScaleFactor": 1, "mobile": True}
        self.browser.execute_cdp_cmd("Emulation.setDeviceMetricsOverride", screen)
        self.assertEqual(self.browser.execute_script("return document.documentElement.scrollWidth"), 360)
        members, plots = (self.browser.find_element("id", each).location["y"] for each in ("members", "plots"))
        self.assertLess(members, plots)


@pytest.mark.slow
class TabTests(BrowserTestCase):
    def verdicts_in_titles(self) -> list[str]:
        targets = self.browser.execute_cdp_cmd("Target.getTargets", {})["targetInfos"]
        return sorted(each["title"].split()[0] for each in targets if each["url"].endswith("/ui/"))

    def test_hidden_tabs_release_their_streams_and_follow_again_when_they_are_shown(self) -> None:
        self.start(keys.NAME, 1)
        self.browser.set_page_load_timeout(WAIT_TIMEOUT)
        self.open(1)
        first = self.browser.current_window_handle
        for _ in range(6):  # as many as a browser has connections to a site
            self.browser.switch_to.new_window("tab")
            self.open(1)
        self.wait_until(lambda: self.verdicts_in_titles() == ["Healthy", *["Paused"] * 6])
        self.browser.switch_to.window(first)
        self.wait_until(lambda: self.text("verdict") == "Healthy" and "Live" in self.text("source"))
