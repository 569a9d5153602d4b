"""Upgrades of a cluster whose members have a token, from 0.10, which sends the token and knows no proofs."""

from __future__ import annotations

import tempfile
from contextlib import ExitStack, suppress
from pathlib import Path

from tests.kits.real_nodes.token_cluster import TokenCluster
from tests.kits.real_nodes.token_member import Append, Items
from tests.kits.system import wait_for
from zlayer_consensus import ConsensusError

from ._monitor import Violation

CHANGE = "Since 0.11, members prove the token instead of sending it"


class TokenUpgrade:
    """A cluster of three members of the former version, and the writes that it has acknowledged."""

    def __init__(self, cluster: TokenCluster, former: Path) -> None:
        self.cluster = cluster
        self.acknowledged: list[str] = []
        cluster.start(1, 2, 3, checkout=former)
        cluster.wait_until_ready(1, 2, 3)
        self.write("former", 1, 2, 3)

    def all_at_once(self) -> None:
        """Follow the changelog: stop all members, upgrade them, start them, and replace the token."""
        self.cluster.stop(1, 2, 3)
        self.cluster.start(1, 2, 3)
        self.cluster.wait_until_ready(1, 2, 3)
        self.write("upgraded", 1, 2, 3)
        self.cluster.replace_token()
        self.write("with a new token", 1, 2, 3)
        self.check_contents()

    def member_by_member(self) -> None:
        """Ignore the changelog. The majority goes on working, and the others say why they cannot."""
        cluster = self.cluster
        self.upgrade(1)
        self.wait_for_refusals(1, {"2", "3"})
        self.write("one upgraded", 2, 3)
        self.check_that_write_fails(1)

        self.upgrade(2)
        self.wait_for_refusals(1, {"3"})
        self.wait_for_refusals(2, {"3"})
        cluster.wait_until_ready(1, 2)
        self.write("two upgraded", 1, 2)
        self.check_that_write_fails(3)
        wait_for("the former version to log the change", lambda: CHANGE in cluster.log(3))

        self.upgrade(3)
        cluster.wait_until_ready(1, 2, 3)
        for node_id in (1, 2, 3):
            self.wait_for_refusals(node_id, set())
        self.write("all upgraded", 1, 2, 3)
        self.check_contents()

    def upgrade(self, node_id: int) -> None:
        self.cluster.stop(node_id)
        self.cluster.start(node_id)

    def write(self, stage: str, *node_ids: int) -> None:
        for node_id in node_ids:
            for number in range(5):
                item = f"{stage}: {number} at node {node_id}"
                self.cluster.at(node_id).propose(Append(item))
                self.acknowledged.append(item)

    def check_that_write_fails(self, node_id: int) -> None:
        with suppress(ConsensusError):
            self.cluster.at(node_id).propose(Append("unacknowledged"), timeout=2)
            raise Violation(f"node {node_id} has acknowledged a write, although the majority runs another version")

    def wait_for_refusals(self, node_id: int, others: set[str]) -> None:
        """Wait until a member's status says that exactly these members refuse it, and names the change."""

        def are_shown() -> bool:
            status = self.cluster.status(node_id)
            if status is None:
                return False
            refusals = [each for each in status.problems if each.kind == "token_refused"]
            return {each.subject for each in refusals if CHANGE in each.text} == others

        wait_for(f"node {node_id} to report refusals by {sorted(others)}", are_shown)

    def check_contents(self) -> None:
        for node_id in (1, 2, 3):
            items = [each for each in self.cluster.at(node_id).query(Items()) if each != "unacknowledged"]
            if items != self.acknowledged:
                raise Violation(f"node {node_id} has {items}, instead of {self.acknowledged}")


def upgrade_token_clusters(former: Path) -> None:
    """Upgrade one cluster by the changelog's step, and another one against it."""
    for procedure in (TokenUpgrade.all_at_once, TokenUpgrade.member_by_member):
        with tempfile.TemporaryDirectory() as directory, ExitStack() as cleanup:
            upgrade = TokenUpgrade(TokenCluster(Path(directory), cleanup, 3), former)
            procedure(upgrade)
            print(f"token, {procedure.__name__}: every member has all {len(upgrade.acknowledged)} writes")
