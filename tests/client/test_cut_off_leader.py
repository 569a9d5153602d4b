"""A client leaves a leader that is cut off, even if no single call has the time to try another member."""

from __future__ import annotations

from contextlib import suppress
from typing import Any

import pytest

import zlayer_consensus as zc
from tests.kits.applications.claims import CLAIMS, Echo, Note
from zlayer_consensus.testing import Cluster

CALLS = {
    "command": lambda client, timeout: client.propose(Note([]), timeout=timeout),
    "query": lambda client, timeout: client.query(Echo(zc.LeaseId(1, 1, 1)), timeout=timeout),
}


@pytest.mark.slow
@pytest.mark.parametrize("timeout", [0.75, 2.5])
@pytest.mark.parametrize("kind", CALLS)
def test_only_the_first_call_fails_once_there_is_a_new_leader(kind: str, timeout: float) -> None:
    call = CALLS[kind]
    with Cluster(CLAIMS) as cluster:
        client = cluster.client()
        call(client, 10)
        cluster.partition([cluster.wait_for_leader()])
        cluster.wait_for_leader()

        with pytest.raises((zc.TemporaryError, zc.OutcomeUnknown)):
            call(client, timeout)
        for _ in range(7):  # for longer than a member is avoided
            call(client, timeout)
            cluster.advance(1)


@pytest.mark.slow
@pytest.mark.parametrize("other", [2, 3, 4, 5])
def test_client_gets_past_two_members_that_are_cut_off_together(other: int) -> None:
    with Cluster(CLAIMS, 5) as cluster:
        cluster.transfer_leadership(1)
        client: Any = cluster.client()
        client.propose(Note([]))
        cluster.partition([1, other])
        cluster.wait_for_leader()

        for _ in range(2):
            with suppress(zc.TemporaryError, zc.OutcomeUnknown):
                client.propose(Note([]), timeout=1)
        assert client.propose(Note(["a"]), timeout=1) == ["a"]
