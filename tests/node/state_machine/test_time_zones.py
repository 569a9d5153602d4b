"""A call is refused if one of its times would lose a zone whose offset changes."""

from __future__ import annotations

import asyncio
from datetime import UTC, datetime, timedelta, timezone, tzinfo
from typing import Any
from zoneinfo import ZoneInfo

import pytest

import zlayer_consensus as zc
from tests.kits.applications.meetings import MEETINGS, MIGRATING, WINTER, Book, BookLocal, WeekAfter, as_text
from tests.kits.simulated_nodes.json_calls import send_json
from zlayer_consensus.errors import ConversionError
from zlayer_consensus.testing import Cluster

LOST = "would lose its zone, Europe/Berlin.*its local date, or the time with a fixed offset. A constructor may not set"


class NeedsDate(tzinfo):
    def utcoffset(self, moment: Any) -> timedelta:
        return timedelta(hours=1 + (3 < moment.month < 11))

    def dst(self, _moment: Any) -> None:
        return None

    def tzname(self, _moment: Any) -> None:
        return None


class StandardWithoutDate(NeedsDate):
    def utcoffset(self, moment: Any) -> timedelta:
        return timedelta(hours=1) if moment is None else super().utcoffset(moment)


@pytest.mark.parametrize("is_deploying", [False, True])
@pytest.mark.parametrize("command", [Book(WINTER), BookLocal(WINTER.astimezone(UTC))], ids=["caller", "constructor"])
def test_command_is_refused_at_every_member_and_client(command: Any, is_deploying: bool) -> None:
    with Cluster(MEETINGS) as cluster:
        if is_deploying:
            cluster.restart(1, MIGRATING)
        for caller in (*map(cluster.at, (1, 2, 3)), cluster.client()):
            with pytest.raises(ConversionError, match=LOST):
                caller.propose(command)
        with pytest.raises(ConversionError, match=LOST):
            asyncio.run(cluster.aio_client().propose(command))
        with pytest.raises(ConversionError, match=LOST):
            cluster.wait(cluster.twisted_client().propose(command))
        assert cluster.read_state(as_text) == []


def test_node_refuses_a_call_whose_constructor_sets_the_zone_only_there() -> None:
    with Cluster(MEETINGS) as cluster:
        with pytest.raises(zc.ConsensusError, match=LOST):
            send_json(cluster, {"BookLocal": {"at": "2027-03-25T08:00:00Z"}})
        assert cluster.read_state(as_text) == []


def test_query_is_refused_if_it_is_encoded_and_otherwise_keeps_its_zone() -> None:
    with Cluster(MEETINGS) as cluster:
        with pytest.raises(ConversionError, match=LOST):
            cluster.client().query(WeekAfter(WINTER))
        assert cluster.query(WeekAfter(WINTER)).isoformat() == "2027-04-01T09:00:00+02:00"


def test_result_keeps_its_moment_and_offset() -> None:
    with Cluster(MEETINGS) as cluster:
        for caller in (*map(cluster.at, (1, 2, 3)), cluster.client()):
            assert caller.propose(Book(WINTER.astimezone(UTC))).isoformat() == "2027-03-25T09:00:00+01:00"


@pytest.mark.parametrize(
    "zone", [WINTER.tzinfo, NeedsDate(), StandardWithoutDate()], ids=lambda each: type(each).__name__
)
def test_zone_with_changing_offsets_is_refused_anywhere_in_plain_data(zone: tzinfo) -> None:
    at = datetime(2027, 7, 1, tzinfo=zone)
    for value in (at, [at], {at: 1}, {"a": (at,)}, {at}):
        with pytest.raises(ConversionError, match="would lose its zone"):
            zc.declare_raft_types().encode_request(value)


@pytest.mark.parametrize("zone", [None, UTC, ZoneInfo("UTC"), ZoneInfo("Etc/GMT+5"), timezone(timedelta(hours=1), "A")])
def test_fixed_offset_is_accepted(zone: tzinfo | None) -> None:
    types = zc.declare_raft_types()
    at = datetime(2027, 7, 1, tzinfo=zone)
    assert types.decode_request(types.encode_request(at)).isoformat() == at.isoformat()
