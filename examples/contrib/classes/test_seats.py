"""Tests of the seats, for pytest."""

import pytest
from seats import Seats, SeatTaken

from zlayer_consensus.testing import Cluster


def test_seat_stays_held_when_the_leader_crashes():
    with Cluster(Seats) as cluster:
        cluster.propose(Seats.hold("A1", "anna"))
        cluster.crash(cluster.wait_for_leader())
        with pytest.raises(SeatTaken):
            cluster.propose(Seats.hold("A1", "bert"))


def test_seat_is_released_unless_it_is_bought():
    with Cluster(Seats) as cluster:
        cluster.propose(Seats.hold("A1", "anna"))
        cluster.propose(Seats.hold("A2", "anna"))
        cluster.propose(Seats.buy("A2", "anna"))
        cluster.skip(600)
        assert cluster.query(Seats.customer("A1")) is None
        assert cluster.query(Seats.customer("A2")) == "anna"
