"""The alert rules and the dashboard of ``docs/deploy``, checked by a real Prometheus."""

from __future__ import annotations

import contextlib
import json
import re
import subprocess
from pathlib import Path
from typing import Any, Final
from urllib.error import HTTPError
from urllib.request import Request, urlopen

import pytest
from grafana_foundation_sdk.cog.encoder import JSONEncoder
from grafana_foundation_sdk.cog.plugins import register_default_plugins
from grafana_foundation_sdk.models.dashboard import Dashboard
from twisted.trial.unittest import SynchronousTestCase

from tests import DOCS
from tests.kits.applications import keys
from tests.kits.real_nodes.prometheus import DEPLOY, MISSING, PrometheusTestCase, panels_by_row

_LABELS = 'instance="a", job="zconsensus"'
CASES: Final[dict[str, tuple[dict[str, str], int, int]]] = {
    "ZconsensusNoQuorum": ({"zconsensus_ready": "1x8 0x40"}, 2, 3),
    "ZconsensusMemberDown": ({"up": "1x8 0x40"}, 3, 4),
    "ZconsensusNoSpareVoter": (
        {"zconsensus_spare_voters": "2x8 0x40", 'zconsensus_members{role="voter"}': "5x99"}, 6, 8,
    ),
    "ZconsensusUpgradeHeldBack": (
        {
            'zconsensus_problem{kind="upgrade_held_back"}': "1x99",
            'zconsensus_peer_last_contact_seconds{To="4"}': "0x8 90x90",
        }, 16, 18,
    ),
    "ZconsensusNoLeader": ({"etcd_server_has_leader": "1x8 0x40"}, 3, 4),
    "ZconsensusMemberNotReady": ({"zconsensus_ready": "1x8 0x40", 'zconsensus_ready{other="member"}': "1x99"}, 6, 8),
    "ZconsensusManyLeaderChanges": ({"etcd_server_leader_changes_seen_total": "0+0.25x99"}, 3, 8),
    "ZconsensusMemberLags": ({"zconsensus_peer_lag_entries": "0x8 9000+100x99"}, 7, 12),
    "ZconsensusMemberExcluded": ({'zconsensus_problem{kind="peer_lost_entries"}': "_x9 1x40"}, 6, 8),
    "ZconsensusDiskFull": ({'zconsensus_problem{kind="disk_full"}': "_x9 1x40"}, 2, 3),
    "ZconsensusDiskNearlyFull": (
        {"zconsensus_disk_free_bytes": "90x8 19x80", "zconsensus_disk_needed_bytes": "10x99"}, 11, 13,
    ),
    "ZconsensusStoreFull": (
        {"zconsensus_store_memory_bytes": "99x8 100x40", "zconsensus_store_quota_bytes": "100x99"}, 2, 3,
    ),
    "ZconsensusStoreNearlyFull": (
        {"zconsensus_store_memory_bytes": "79x8 81x80", "zconsensus_store_quota_bytes": "100x99"}, 11, 13,
    ),
    "ZconsensusSharedLimit": ({'zconsensus_problem{kind="leases_near"}': "_x9 1x40"}, 6, 8),
    "ZconsensusSlowDisk": (
        {
            'etcd_disk_wal_fsync_duration_seconds_bucket{le="0.5"}': "0+9x99",
            'etcd_disk_wal_fsync_duration_seconds_bucket{le="1"}': "0+10x99",
            'etcd_disk_wal_fsync_duration_seconds_bucket{le="+Inf"}': "0+10x99",
        }, 9, 12,
    ),
    "ZconsensusSlowNetwork": (
        {
            'etcd_network_peer_round_trip_time_seconds_bucket{le="0.128"}': "0+9x99",
            'etcd_network_peer_round_trip_time_seconds_bucket{le="0.256"}': "0+10x99",
            'etcd_network_peer_round_trip_time_seconds_bucket{le="+Inf"}': "0+10x99",
        }, 9, 12,
    ),
    "ZconsensusEventLoopBlocked": ({"zconsensus_loop_longest_delay_seconds": "0.02x8 0.7x80"}, 11, 13),
    "ZconsensusRequestsFail": (
        {
            'zconsensus_request_duration_seconds_count{operation="put", outcome="ok"}': "0+90x99",
            'zconsensus_request_duration_seconds_count{operation="put", outcome="failed"}': "0+10x99",
        }, 4, 7,
    ),
    "ZconsensusOverloaded": ({"zconsensus_overload_refusals_total": "0x8 0+1x80"}, 6, 9),
    "ZconsensusFewDescriptorsLeft": ({"process_open_fds": "10x8 90x80", "process_max_fds": "100x99"}, 6, 8),
    "ZconsensusCertificateExpires": (
        {"zconsensus_certificate_expiry_timestamp_seconds": f"{15 * 86400}x8 {13 * 86400}x80"}, 2, 3,
    ),
    "ZconsensusBackgroundTaskFails": ({'zconsensus_problem{kind="background_failed"}': "_x9 1x80"}, 6, 8),
    "ZconsensusSnapshotsFail": ({'zconsensus_problem{kind="snapshot_failed"}': "_x9 1x80"}, 16, 18),
    "ZconsensusBackupsFail": ({'zconsensus_problem{kind="backup_failed"}': "_x9 1x400"}, 60, 64),
    "ZconsensusBackupTooOld": (
        {"zconsensus_backup_timestamp_seconds": "600x500", "zconsensus_backup_interval_seconds": "1200x500"}, 104, 107,
    ),
    "ZconsensusCallsFail": ({'zconsensus_problem{kind="calls_fail"}': "_x9 1x40"}, 2, 3),
    "ZconsensusTasksStuck": ({'zconsensus_problem{kind="tasks_fail"}': "_x9 1x80"}, 16, 18),
    "ZconsensusScheduleAhead": ({'zconsensus_problem{kind="schedule_ahead"}': "_x9 1x40"}, 2, 3),
    "ZconsensusSlowMethod": ({'zconsensus_problem{kind="slow_method"}': "_x9 1x80"}, 16, 18),
    "ZconsensusTooManyCommands": ({'zconsensus_problem{kind="too_many_commands"}': "_x9 1x40"}, 6, 8),
    "ZconsensusMethodHangs": ({'zconsensus_problem{kind="method_hangs"}': "_x9 1x40"}, 2, 3),
    "ZconsensusMemberUnfit": ({'zconsensus_problem{kind="unfit"}': "_x9 1x40"}, 2, 3),
    "ZconsensusDatabaseDamaged": ({'zconsensus_problem{kind="database_damaged"}': "_x9 1x40"}, 2, 3),
    "ZconsensusReleaseFailed": ({'zconsensus_problem{kind="release_failed"}': "_x9 1x40"}, 2, 3),
    "ZconsensusMigrationFails": ({'zconsensus_problem{kind="migration_fails"}': "_x9 1x40"}, 2, 3),
    "ZconsensusMigrationAwaited": ({'zconsensus_problem{kind="migration_awaited"}': "_x9 1x40"}, 3, 4),
    "ZconsensusVoidEntry": ({'zconsensus_problem{kind="void_entry"}': "_x9 1x40"}, 2, 3),
    "ZconsensusStatesDiffer": ({"zconsensus_state_alarms_total": "0x8 1x80"}, 2, 3),
}  # fmt: skip
"""For each alert: input series with a value every 15 seconds, a minute when it is silent, and one when it fires."""


def series(name: str) -> str:
    """Return a series with the labels of a node."""
    return f"{name[:-1]}, {_LABELS}}}" if name.endswith("}") else f"{name}{{{_LABELS}}}"


class AlertRuleTests(SynchronousTestCase):
    rules = (DEPLOY / "alerts.yml").read_text(encoding="utf-8")

    @pytest.mark.slow
    def test_each_alert_fires_only_after_its_waiting_period(self) -> None:
        self.assertEqual(re.findall(r"- alert: (\w+)", self.rules), list(CASES))
        tests = [
            {
                "interval": "15s",
                "input_series": [{"series": series(name), "values": values} for name, values in inputs.items()],
                "promql_expr_test": [
                    {
                        "expr": f'count(ALERTS{{alertname="{alert}", alertstate="firing"}})',
                        "eval_time": f"{minute}m",
                        "exp_samples": samples,
                    }
                    for minute, samples in ((silent, []), (firing, [{"labels": "{}", "value": 1}]))
                ],
            }
            for alert, (inputs, silent, firing) in CASES.items()
        ]
        self.run_promtool(tests)

    def assert_firing(self, inputs: dict[str, str], minute: int, *alerts: str) -> None:
        """Assert that exactly these alerts fire at a minute, each once."""
        expected = {
            "expr": 'count by (alertname) (ALERTS{alertstate="firing"})',
            "eval_time": f"{minute}m",
            "exp_samples": [{"labels": f'{{alertname="{each}"}}', "value": 1} for each in alerts],
        }
        input_series = [{"series": series(name), "values": values} for name, values in inputs.items()]
        self.run_promtool([{"interval": "1m", "input_series": input_series, "promql_expr_test": [expected]}])

    @pytest.mark.slow
    def test_expression_for_leases_holds_only_while_they_keep_running_out(self) -> None:
        [expression] = re.findall(r"``(max by .*?)``", (DOCS / "tasks" / "scheduler.rst").read_text())
        expired = {"series": series("zconsensus_leases_expired_total"), "values": "0x10 1x20 2+1x20"}
        held = f"count(count_over_time(({expression})[15m:1m]) >= 15)"
        checks = [
            {"expr": held, "eval_time": f"{minute}m", "exp_samples": samples}
            for minute, samples in ((14, []), (28, []), (50, [{"labels": "{}", "value": 1}]))
        ]
        self.run_promtool([{"interval": "1m", "input_series": [expired], "promql_expr_test": checks}])

    @pytest.mark.slow
    def test_alert_fires_when_all_targets_are_gone(self) -> None:
        self.assert_firing({"up": "1x10 stale", "zconsensus_ready": "1x10 stale"}, 40, "ZconsensusNoQuorum")

    @pytest.mark.slow
    def test_lost_quorum_fires_no_alert_for_each_member_that_is_not_ready(self) -> None:
        members = {"zconsensus_ready": "0x40", 'zconsensus_ready{other="member"}': "0x40"}
        self.assert_firing(members, 30, "ZconsensusNoQuorum")

    @pytest.mark.slow
    def test_one_disk_fires_one_alert(self) -> None:
        sizes = {"zconsensus_disk_free_bytes": "9x40", "zconsensus_disk_needed_bytes": "10x40"}
        for kind, alert in (("disk_low", "ZconsensusDiskNearlyFull"), ("disk_full", "ZconsensusDiskFull")):
            problem = f'zconsensus_problem{{kind="{kind}", severity="warning"}}'
            self.assert_firing({**sizes, problem: "1x40"}, 30, alert)

    def run_promtool(self, tests: list[dict[str, Any]]) -> None:
        if MISSING:
            self.skipTest(MISSING)
        path = Path(self.mktemp())
        # JSON is YAML, too.
        document = {"rule_files": [str(DEPLOY / "alerts.yml")], "evaluation_interval": "15s", "tests": tests}
        path.write_text(json.dumps(document), encoding="utf-8")
        found = subprocess.run(["promtool", "test", "rules", path], capture_output=True, text=True, check=False)
        self.assertEqual(found.returncode, 0, found.stdout + found.stderr)


class DashboardTests(SynchronousTestCase):
    def test_dashboard_uses_only_fields_that_grafana_knows(self) -> None:
        """Grafana silently ignores unknown fields, so a misspelled one would go unnoticed."""
        register_default_plugins()

        def compare(ours: Any, theirs: Any, path: str) -> None:
            if isinstance(ours, dict):
                self.assertLessEqual(ours.keys(), theirs.keys(), path)
            if isinstance(ours, dict | list):
                for at in ours if isinstance(ours, dict) else range(len(ours)):
                    compare(ours[at], theirs[at], f"{path}.{at}")
            else:
                self.assertEqual(ours, theirs, path)

        for file in [DEPLOY / "grafana.json", *DEPLOY.glob("*/grafana*.json")]:
            dashboard = json.loads(file.read_text(encoding="utf-8"))
            known = json.loads(JSONEncoder().encode(Dashboard.from_json(dashboard)))
            compare(dashboard, known, file.name)


@pytest.mark.slow
class PrometheusTests(PrometheusTestCase):
    def send_requests(self) -> None:
        """Send a write, a read and an invalid request to the cluster."""
        url = f"https://{self.cluster.nodes[1].client_address}/v1/"
        headers = {"Authorization": "Bearer " + "t" * 32}
        for method, path in (("PUT", "keys/key"), ("GET", "keys/key"), ("GET", "unknown")):
            body = b"value" if method == "PUT" else None
            with (
                contextlib.suppress(HTTPError),
                urlopen(Request(url + path, body, headers, method=method), context=self.context),
            ):
                pass

    def test_dashboard_queries_return_data_and_alerts_fire_when_members_are_killed(self) -> None:
        self.start(keys.NAME)
        rows = panels_by_row().values()
        self.check_dashboard([panel for panels in rows for panel in panels], self.send_requests)
        down = {"ZconsensusMemberDown", "ZconsensusNoLeader", "ZconsensusNoQuorum"}
        self.wait_until("the alerts are silent", lambda: not self.firing() & down)
        self.cluster.kill(1)
        self.wait_until("a member is missing", lambda: self.firing() & down == {"ZconsensusMemberDown"})
        self.cluster.kill(2)
        self.wait_until("the quorum is lost", lambda: self.firing() >= down)
