"""A test of the site in flask_seats.py, for pytest."""

from unittest.mock import patch

import flask_seats
from seats import Seats

from zlayer_consensus.testing import Cluster


def test_site_tells_a_taken_seat_from_an_outage():
    site = flask_seats.app.test_client()
    with Cluster(Seats) as cluster, patch.object(flask_seats, "client", cluster.client()):
        assert site.post("/A1/hold/anna").status_code == 200
        assert site.post("/A1/hold/bert").status_code == 409
        cluster.crash(1)
        cluster.crash(2)
        assert site.get("/A1").status_code == 503
