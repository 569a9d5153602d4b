"""The toolkit's own code does not fail at a value that Python refuses to print or to compare."""

from __future__ import annotations

from decimal import Decimal
from itertools import count

import pytest

import zlayer_consensus as zc
from tests.kits.applications import odd_values
from tests.kits.applications.odd_values import HUGE, VALUES, Get, Keep, Refuse, Refused, Schedule, application
from tests.kits.simulated_nodes.real_files import LibraryTestCase
from zlayer_consensus._encoding.plain import PlainCodec
from zlayer_consensus._encoding.refusals import parts_of
from zlayer_consensus.testing import Cluster
from zlayer_consensus.testing.simulation import SimulationFailed, simulate

encode = PlainCodec("value").encode
TIMES = [HUGE, -HUGE, float("nan"), Decimal("NaN"), Decimal("sNaN"), Decimal("-Infinity")]
each_value = pytest.mark.parametrize("value", VALUES.values(), ids=list(VALUES))


def test_huge_lease_id_is_refused():
    with Cluster(application) as cluster:
        for index in (HUGE, 1 - 2**65536):
            with pytest.raises(zc.DomainError) as raised:
                cluster.propose(zc.RenewLease(zc.LeaseId(index, 1, 1)))
            assert (raised.value.reason, raised.value.details) == ("lease_ended", {"index": index})


def test_refusal_has_the_text_of_earlier_releases():
    """Sessions keep it, so the members compare it."""
    index = HUGE - 1
    with Cluster(application, 1) as cluster, pytest.raises(zc.DomainError, match=f"of entry {index} has ended"):
        cluster.propose(zc.RenewLease(zc.LeaseId(index, 1, 1)))


@each_value
def test_refusal_can_be_made_of_any_value(value):
    class Missing(zc.DomainError):
        pass

    for error in Missing(value), Missing("missing", value), zc.DomainError("missing", value):
        assert parts_of(error)[0].lower() == "missing"


@each_value
def test_value_is_kept_returned_and_refused(value):
    with Cluster(application) as cluster:
        client = cluster.client()
        assert encode(client.propose(Keep("a", value))) == encode(value)
        with pytest.raises(Refused) as raised:
            client.propose(Refuse(value))
        assert encode(raised.value.value) == encode(value)

        cluster.restart(cluster.wait_for_leader())
        assert encode(cluster.query(Get("a", value))) == encode(value)


@pytest.mark.parametrize("due", TIMES, ids=range(len(TIMES)))
def test_leases_end_whatever_number_the_next_timer_is(due):
    with Cluster(application) as cluster:
        cluster.propose(zc.GrantLease(1000))
        cluster.propose(Schedule(due))
        cluster.advance(2)
        assert cluster.read_state(lambda state: state.leases) == {}


@pytest.mark.slow
def test_timer_that_stays_due_is_reported():
    with Cluster(application.replace(state=lambda: odd_values.machine(on_timer=lambda *_: None)), 1) as cluster:
        cluster.propose(Schedule(-HUGE))
        cluster.advance(10)
        assert "still due" in str(cluster.node().metrics().problems)


def differing():
    """Return a release whose members differ after each ``Keep``."""
    numbers = count()

    def apply(state, command):
        result = odd_values.apply(state, command)
        state.values["number"] = next(numbers)
        return result

    return application.replace(state=lambda: odd_values.machine(apply))


@each_value
def test_cluster_says_that_the_members_differ(value):
    with pytest.raises(AssertionError, match="differ after"), Cluster(differing()) as cluster:
        cluster.propose(Keep("a", value))


@each_value
def test_cluster_says_that_a_query_has_changed_the_state(value):
    def query(state, _query):
        state.values["a"] = [state.values["a"]]

    with pytest.raises(AssertionError, match="has changed"), Cluster(application.replace(query=query), 1) as cluster:
        cluster.propose(Keep("a", value))
        cluster.query(Get("a", value))


def commands(random, _client):
    name, value = random.choice(list(VALUES.items()))
    due = random.choice(TIMES)
    return random.choice([Keep(name, value), Refuse(value), Schedule(due), zc.RenewLease(zc.LeaseId(HUGE, 1, 1))])


@pytest.mark.slow
def test_simulator_passes_a_right_application():
    refused = [Refuse, zc.RenewLease]
    report = simulate(
        application, commands=commands, read=lambda state: state.values, always_refused=refused, seeds=[1, 2]
    )
    assert report.runs == 2


@pytest.mark.slow
def test_simulator_says_that_the_members_differ():
    with pytest.raises(SimulationFailed) as raised:
        simulate(differing(), commands=commands, seeds=[1], shrink_seconds=0)
    assert "Exceeds the limit" not in str(raised.value)
    assert "InvalidOperation" not in str(raised.value)


@pytest.mark.slow
class LogToolTests(LibraryTestCase):
    def test_each_command_shows_the_values(self):
        self.start(application, (1, 2))
        for name, value in VALUES.items():
            self.cluster.result(self.node.propose(Keep(name, value)))
            self.cluster.error(self.node.propose(Refuse(value)), Refused)
        self.cluster.error(self.node.propose(zc.RenewLease(zc.LeaseId(HUGE, 1, 1))), zc.DomainError)
        self.cluster.result(self.node.propose(Schedule(-HUGE)))
        self.cluster.run(1)
        self.snapshot()

        release = "--application", f"{odd_values.__name__}:application"
        for as_json in (), ("--json",):
            dumped = self.run_log("dump", self.data, *release, *as_json).stdout
            self.assertIn("signalling nan", dumped)
            self.assertNotIn("ValueError", dumped)
            self.assertIn("Keep", self.run_log("replay", self.data, *release, "--from", 1, *as_json).stdout)
            self.assertIn("nan", self.run_log("replay", self.data, *release, "--state", *as_json).stdout)
            self.run_log("verify", self.data, *as_json)
            self.run_log("diff", self.data, self.root / "node-2", *as_json)
