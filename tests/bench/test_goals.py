"""The verdicts of the benchmark."""

from twisted.trial.unittest import SynchronousTestCase

from ._goals import judge
from ._measure import OURS, Row


def puts(cluster: str, connections: int, per_second: float, size: int = 100) -> Row:
    case = {"kind": "put", "at": "leader", "size": size, "connections": connections}
    return {**case, "cluster": cluster, "per_second": per_second}


def verdicts(**results: list[Row]) -> list[tuple[str, str]]:
    return [(row["measured"].split()[0], row["reached"]) for row in judge(results)]


class GoalTests(SynchronousTestCase):
    def test_throughput_is_compared_with_the_peer_in_the_same_case(self) -> None:
        rows = [puts(OURS, 1, 80), puts("etcd", 1, 100), puts(OURS, 16, 800), puts("etcd", 16, 1000)]
        rows += [puts("against", 16, 2000), puts(OURS, 16, 9, size=4096), puts("etcd", 16, 1, size=4096)]
        self.assertEqual(verdicts(requests=rows), [("0.80", "yes"), ("0.80", "no")])

    def test_there_is_no_verdict_without_the_peer(self) -> None:
        self.assertEqual(verdicts(requests=[puts(OURS, 1, 80)]), [])

    def test_dataclasses_are_compared_with_bytes(self) -> None:
        rows: list[Row] = [{"leader_us": 10}, {"leader_us": 25, "objects": 10**5, "snapshot_s": 0.4}]
        self.assertEqual(verdicts(types=rows), [("2.50", "no"), ("0.40", "yes")])

    def test_an_idle_cluster_counts_with_its_busiest_node(self) -> None:
        row = {"cluster": OURS, "leader_percent": 0.9, "follower_percent": 1.1, "memory_mb": 60}
        self.assertEqual(verdicts(idle=[row]), [("1.10", "no"), ("60.00", "yes")])
