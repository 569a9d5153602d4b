"""The toolkit's own code must not stop the members at an integer that Python refuses to print."""

from __future__ import annotations

import pytest

import zlayer_consensus as zc
from tests.kits.applications.claims import CLAIMS
from zlayer_consensus.testing import Cluster


def test_huge_lease_id_is_refused() -> None:
    with Cluster(CLAIMS) as cluster:
        for index in (10**4300, 1 - 2**65536):
            with pytest.raises(zc.DomainError) as raised:
                cluster.propose(zc.RenewLease(zc.LeaseId(index, 1, 1)))
            assert (raised.value.reason, raised.value.details) == ("lease_ended", {"index": index})


def test_refusal_has_the_text_of_earlier_releases() -> None:
    """Sessions keep it, so the members compare it."""
    index = 10**4300 - 1
    with Cluster(CLAIMS, 1) as cluster, pytest.raises(zc.DomainError, match=f"the lease of entry {index} has ended"):
        cluster.propose(zc.RenewLease(zc.LeaseId(index, 1, 1)))
