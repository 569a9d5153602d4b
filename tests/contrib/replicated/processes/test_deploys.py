"""Deploys of a class on real processes, under load, and gated only by ``/ready``."""

from __future__ import annotations

import runpy
from pathlib import Path

import pytest

from tests.contrib.kits.real_nodes.releases import KINDS, Deployment
from tests.kits.real_nodes.processes import WAIT_TIMEOUT
from zlayer_consensus import blocking
from zlayer_consensus.errors import ExitCode, NotLeader, UnknownCall

pytestmark = [pytest.mark.slow, pytest.mark.parametrize("kind", KINDS)]


def price(deployment: Deployment) -> object:
    """Return what an order costs that starts from now on."""
    first = len(deployment.results) + len(deployment.addresses)
    deployment.wait_for(lambda: len(deployment.results) > first)
    return deployment.results[-1]


def assert_no_order_failed_or_was_lost(deployment: Deployment) -> None:
    assert [each for each in deployment.results if each not in (1, 2)] == []
    shop = runpy.run_path(f"{deployment.cluster.nodes[1].directory}/shop.py")["Shop"]
    with blocking.ApplicationClient(shop, deployment.addresses, timeout=WAIT_TIMEOUT) as client:
        assert client.query(shop.count()) == len(deployment.results)


def test_no_request_fails_through_deploys_their_rollbacks_and_a_failing_migration(tmp_path: Path, kind: str) -> None:
    with Deployment(tmp_path, kind) as deployment:
        with deployment.load():
            for release in ("helper", "method", "attribute"):
                deployment.deploy(release)
                assert price(deployment) == (2 if release == "helper" else 1)
                deployment.deploy("first")
                assert price(deployment) == 1

            deployment.stop(1)
            deployment.start(1, "failing")
            code, shown = deployment.command("status", "--wait")
            assert (code, "odrers" in shown) == (ExitCode.APPLICATION_FAILED, True), shown
            assert (deployment.request(1, "GET", "/ready")[0], price(deployment)) == (503, 1)
            deployment.terminate(1)
            deployment.start(1, "first")
            deployment.put_in_service(1)
        assert_no_order_failed_or_was_lost(deployment)


def test_member_that_does_not_know_a_call_sends_its_client_to_the_leader(tmp_path: Path, kind: str) -> None:
    with Deployment(tmp_path, kind) as deployment:
        deployment.deploy("method", 1)
        shop = runpy.run_path(f"{deployment.cluster.nodes[1].directory}/shop.py")["Shop"]
        with blocking.ApplicationClient(shop, deployment.addresses[1:], timeout=WAIT_TIMEOUT) as client:
            client.propose(shop.wrap(1))
            code, body = deployment.request(2, "POST", "/v1/calls/wrap", {"number": 1})
            assert (code, deployment.addresses[0].encode() in body) == (NotLeader.http_status, True), body
            deployment.deploy("first", 1)
            with pytest.raises(UnknownCall):
                client.propose(shop.wrap(1))


def test_fix_and_migration_take_effect_while_one_of_five_members_is_down(tmp_path: Path, kind: str) -> None:
    with Deployment(tmp_path, kind, members=5) as deployment:
        with deployment.load():
            deployment.stop(5)
            deployment.deploy("helper", 1, 2, 3, 4)
            assert price(deployment) == 2
            deployment.deploy("attribute", 1)
            deployment.start(5, "first")
            deployment.put_in_service(5)
            assert price(deployment) == 1
        assert_no_order_failed_or_was_lost(deployment)
