"""``Cluster`` can lose the result of a command, and the disk of a node."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from typing import Any

import pytest

import zlayer_consensus as zc
from tests.kits.applications.functions import function_application
from tests.kits.applications.order_book import Buy, Restock, Shop, shop_with
from zlayer_consensus.errors import CommandRefused, MembershipRefused, OutcomeUnknown
from zlayer_consensus.testing import Cluster

APPLE = Restock("apple", 1)


def refuse_pears(_shop: Shop, command: object, _quota: int) -> None:
    if command == Restock("pear", 1):
        raise zc.DomainError("no_pears")


@pytest.fixture
def cluster() -> Iterator[Cluster]:
    with Cluster(shop_with(check_command=refuse_pears)) as made:
        yield made


def follower(cluster: Cluster) -> int:
    return cluster.wait_for_leader() % 3 + 1


def apples(shop: Shop) -> int:
    return shop.stock.get("apple", 0)


def propose_with_asyncio(cluster: Cluster) -> object:
    async def propose() -> object:
        async with cluster.aio_client() as client:
            return await client.propose(APPLE, timeout=1)

    return asyncio.run(propose())


_CALLERS: dict[str, Callable[[Cluster], object]] = {
    "leader": lambda cluster: cluster.propose(APPLE),
    "follower": lambda cluster: cluster.at(follower(cluster)).propose(APPLE),
    "without retry": lambda cluster: cluster.wait(cluster.node(follower(cluster)).propose(APPLE, retry=False)),
    "blocking client": lambda cluster: cluster.client().propose(APPLE, timeout=1),
    "twisted client": lambda cluster: cluster.wait(cluster.twisted_client().propose(APPLE, timeout=1)),
    "asyncio client": propose_with_asyncio,
}


class TestLostResult:
    @pytest.mark.parametrize("caller", _CALLERS)
    def test_one_call_ends_with_outcome_unknown_and_is_applied_once(self, cluster: Cluster, caller: str) -> None:
        cluster.lose_next_result()
        with pytest.raises(OutcomeUnknown):
            _CALLERS[caller](cluster)
        assert cluster.read_state(apples) == 1
        assert _CALLERS[caller](cluster) == 2

    @pytest.mark.slow
    def test_client_with_the_default_timeout_goes_on_afterwards(self, cluster: Cluster) -> None:
        client = cluster.client()
        cluster.lose_next_result()
        with pytest.raises(OutcomeUnknown):
            client.propose(APPLE)
        assert client.propose(APPLE) == 2

    def test_result_of_work_for_the_leader_is_lost(self) -> None:
        outcomes = []

        async def work(node: Any, leadership: Any) -> None:
            await node.wait_until(apples)
            try:
                await leadership.propose(APPLE)
            except OutcomeUnknown as error:
                outcomes.append(error)

        with Cluster(shop_with(while_leader=work)) as cluster:
            cluster.lose_next_result()
            cluster.lose_next_result()
            with pytest.raises(OutcomeUnknown):
                cluster.propose(APPLE)
            cluster.advance(1)
            assert (len(outcomes), cluster.read_state(apples)) == (1, 2)

    def test_repetition_in_an_own_session_gets_the_result(self, cluster: Cluster) -> None:
        node = cluster.node()
        session = cluster.wait(node.register_session())
        cluster.lose_next_result()
        with pytest.raises(OutcomeUnknown):
            cluster.wait(node.propose(APPLE, session=session, sequence=1))
        assert cluster.wait(node.propose(APPLE, session=session, sequence=1)) == 1

    def test_refusal_by_apply_is_lost_but_not_one_before_the_log(self, cluster: Cluster) -> None:
        cluster.lose_next_result()
        with pytest.raises(CommandRefused):
            cluster.propose(Restock("pear", 1))
        with pytest.raises(OutcomeUnknown):
            cluster.propose(Buy("ann", ["pear"]))

    def test_only_one_of_concurrent_calls_is_lost(self, cluster: Cluster) -> None:
        cluster.lose_next_result()
        first, second = (cluster.node().propose(APPLE) for _ in range(2))
        with pytest.raises(OutcomeUnknown):
            cluster.wait(first)
        assert cluster.wait(second) == 2

    def test_result_is_lost_at_a_node_that_has_restarted_since(self, cluster: Cluster) -> None:
        node_id = follower(cluster)
        cluster.lose_next_result()
        cluster.restart(node_id)
        with pytest.raises(OutcomeUnknown):
            cluster.at(node_id).propose(APPLE)


class TestLostDisk:
    def replace(self, cluster: Cluster, node_id: int) -> int:
        cluster.crash(node_id, lose_disk=True)
        cluster.restart(node_id)
        cluster.advance(10)
        cluster.replace_member(node_id)
        cluster.promote_member(node_id + 1000)
        return node_id + 1000

    @pytest.mark.slow
    def test_member_with_its_disk_is_not_replaced(self, cluster: Cluster) -> None:
        node_id = follower(cluster)
        cluster.crash(node_id)
        cluster.restart(node_id)
        cluster.advance(10)
        with pytest.raises(MembershipRefused):
            cluster.replace_member(node_id)

    @pytest.mark.slow
    def test_leader_that_has_lost_its_disk_is_replaced_and_works_under_either_id(self, cluster: Cluster) -> None:
        cluster.propose(APPLE)
        old_id = cluster.wait_for_leader()
        new_id = self.replace(cluster, old_id)
        assert cluster.node(old_id) is cluster.node(new_id)
        assert cluster.at(new_id).propose(APPLE) == 2

        cluster.restart(new_id)
        cluster.advance(1)
        cluster.transfer_leadership(new_id)
        assert cluster.wait_for_leader() == new_id
        assert cluster.client().propose(APPLE) == 3

        cluster.partition([new_id])
        assert cluster.wait_for_leader() != new_id
        cluster.heal()
        assert self.replace(cluster, new_id) == cluster.node(old_id).node_id
        assert cluster.at(old_id).propose(APPLE) == 4

    @pytest.mark.slow
    def test_cluster_works_while_a_node_waits_for_its_replacement(self, cluster: Cluster) -> None:
        node_id = follower(cluster)
        cluster.crash(node_id)
        cluster.crash(node_id, lose_disk=True)
        cluster.restart(node_id)
        cluster.advance(2)
        assert cluster.propose(APPLE) == 1
        assert "data directory is empty" in cluster.at(node_id).status().not_ready

    @pytest.mark.slow
    def test_client_goes_on_to_another_node_if_the_first_has_lost_its_disk(self, cluster: Cluster) -> None:
        cluster.crash(1, lose_disk=True)
        cluster.restart(1)
        cluster.advance(10)
        assert cluster.client().propose(APPLE) == 1

    def test_stale_read_is_not_made_at_a_blank_node_while_there_is_no_leader(self, cluster: Cluster) -> None:
        cluster.transfer_leadership(1)
        cluster.propose(APPLE)
        cluster.advance(1)
        cluster.crash(1, lose_disk=True)
        cluster.restart(1)
        assert cluster.read_state(apples, stale=True) == 1

    @pytest.mark.slow
    def test_new_cluster_does_not_lose_the_result_of_a_call_with_the_same_session(self) -> None:
        with Cluster(shop_with(), 1) as cluster:
            cluster.lose_next_result()
            with pytest.raises(OutcomeUnknown):
                cluster.client().propose(APPLE, timeout=1)
            cluster.crash(1, lose_disk=True)
            cluster.restart(1)
            cluster.wait_for_leader()
            assert cluster.client().propose(APPLE, timeout=1) == 1

    def test_commands_of_a_new_cluster_are_examined_although_they_have_the_same_indexes(self) -> None:
        def count_and_refuse(counts: list[int], number: int) -> None:
            counts.append(number)
            if number < 0:
                raise zc.DomainError("negative")

        cluster: Cluster = Cluster(function_application([], count_and_refuse), 1)
        with cluster:
            cluster.propose(1)
            cluster.crash(1, lose_disk=True)
            cluster.restart(1)
            with pytest.raises(AssertionError, match="and was then refused"):
                cluster.propose(-1)

    def test_nodes_that_have_all_lost_their_disks_start_an_empty_cluster(self) -> None:
        with Cluster(shop_with(), 1) as cluster:
            cluster.propose(APPLE)
            cluster.crash(1, lose_disk=True)
            cluster.restart(1)
            assert cluster.propose(Restock("apple", 5)) == 5
