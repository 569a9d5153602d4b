"""Tests for what runs by the wall clock: schedules and timers with ``at``; and for the equality of calls."""

from __future__ import annotations

import subprocess
import sys
from collections import Counter
from dataclasses import dataclass, field
from datetime import UTC, datetime, time, timedelta, timezone
from decimal import Decimal
from typing import Any
from zoneinfo import ZoneInfo

import pytest

from tests.contrib.kits.simulated_nodes.classes import ClassTestCase
from tests.kits.simulated_nodes.node_cluster import START_OF_TIME, problems_of, propose_all
from zlayer_consensus.contrib import replicated
from zlayer_consensus.testing import Cluster

BERLIN = ZoneInfo("Europe/Berlin")
FAILED: list[float] = []
"""When ``_tick`` has failed. It does while this is not empty."""


def ticking(**schedule: Any) -> Any:
    @dataclass
    class Clock(replicated.Replicated):
        ticks: list[float] = field(default_factory=list)

        @replicated.command(**schedule)
        def _tick(self) -> None:
            if FAILED:
                FAILED.append(self.context.now.timestamp())
                raise KeyError
            self.ticks.append(self.context.now.timestamp())

        @replicated.command
        def tick_at(self, moment: datetime) -> None:
            self.timers.set(Clock._tick(), at=moment)

        @replicated.command
        def tick_after(self, delay: timedelta) -> None:
            self.timers.set(Clock._tick(), after=delay)

        @replicated.query
        def all(self) -> list[float]:
            return self.ticks

    return Clock


class ScheduleTests(ClassTestCase):
    def begin(self, at: datetime | None = None, **schedule: Any) -> None:
        self.addCleanup(FAILED.clear)
        self.kind = ticking(**schedule)
        self.start(ticking(), 1, 2, 3)
        if at is not None:
            self.set_clock(at)
        for node_id in (1, 2, 3):
            self.cluster.result(self.restart(node_id, self.kind).wait.ready())
            if node_id == 1:
                self.began = self.now()

    def now(self) -> float:
        return START_OF_TIME + self.cluster.clock.seconds() + self.cluster.wall_error

    def set_clock(self, to: datetime) -> None:
        self.cluster.wall_error += to.timestamp() - self.now()

    def ticks(self, after: float) -> list[float]:
        self.cluster.run(after, step=0.05)
        ticks: list[float] = self.query(self.kind.all())
        return ticks

    def seconds(self, after: float) -> list[int]:
        return [round(each - self.began) for each in self.ticks(after)]

    @pytest.mark.slow
    def test_runs_keep_their_interval_through_restarts_and_a_deploy(self) -> None:
        self.begin(every=timedelta(seconds=20))
        self.cluster.run(5)
        self.restart(self.cluster.leader().node_id)
        self.assertEqual(self.seconds(self.began + 45 - self.now()), [20, 40])
        self.cluster.result(self.restart(1, ticking(every=30)).wait.ready())
        self.cluster.run(self.began + 75 - self.now(), step=0.05)
        self.assertEqual(
            [round(each - self.began) for each in self.query(self.kind.all(), self.cluster.nodes[2])], [20, 40, 70]
        )

    @pytest.mark.slow
    def test_runs_that_an_outage_has_prevented_are_made_up_once(self) -> None:
        self.begin(every=20)
        self.cluster.wall_error += 1000
        self.assertEqual(len(self.ticks(19)), 1)
        self.assertEqual(len(self.ticks(3)), 2)

    @pytest.mark.slow
    def test_release_without_the_schedule_does_not_run_it_and_one_that_brings_it_back_counts_from_then(self) -> None:
        self.begin(every=20)
        without = ticking()
        for node_id in (1, 2, 3):
            self.cluster.result(self.restart(node_id, without).wait.ready())
        self.cluster.run(30, step=0.05)
        self.assertEqual(self.query(without.all()), [])
        self.cluster.result(self.restart(1, self.kind).wait.ready())
        self.began = self.now()
        self.assertEqual(self.seconds(25), [20])

    @pytest.mark.slow
    def test_run_is_not_repeated_by_a_clock_that_is_behind_and_a_last_run_in_the_future_is_reported(self) -> None:
        self.begin(datetime(2027, 1, 1, 1, 59, 45, tzinfo=UTC), cron="0 2 * * *")
        self.assertEqual(len(self.ticks(20)), 1)
        self.set_clock(datetime(2027, 1, 1, 1, 59, 50, tzinfo=UTC))
        self.restart(self.cluster.leader().node_id)
        self.assertEqual((len(self.ticks(20)), problems_of(self.cluster.leader(), "schedule_ahead")), (1, {}))
        self.set_clock(datetime(2026, 1, 1, tzinfo=UTC))
        self.assertIn(
            "in the future, at 2027-01-01 02:00:00", problems_of(self.cluster.leader(), "schedule_ahead")["_tick"]
        )

    @pytest.mark.slow
    def test_time_that_is_repeated_or_skipped_when_clocks_change_runs_once(self) -> None:
        for day in (datetime(2027, 3, 28, tzinfo=BERLIN), datetime(2027, 10, 31, tzinfo=BERLIN)):
            self.begin(day, cron="30 2 * * *", timezone="Europe/Berlin")
            for _ in range(30):
                self.cluster.wall_error += 600
                self.ticks(1.2)
            ticks = self.ticks(0)
            self.assertEqual(
                [datetime.fromtimestamp(each, BERLIN).hour for each in ticks], [3 if day.month == 3 else 2]
            )

    @pytest.mark.slow
    def test_failing_run_is_tried_again_until_the_next_is_due_and_is_reported(self) -> None:
        self.begin(every=20)
        FAILED.append(self.began)
        self.cluster.run(self.began + 44 - self.now(), step=0.02)
        self.assertEqual([round(each - self.began) for each in FAILED[1:]], [20, 21, 23, 27, 35, 40, 41, 43])
        self.assertEqual(list(problems_of(self.cluster.leader(), "schedule_fails")), ["_tick"])
        FAILED.clear()
        self.assertEqual((self.seconds(18), problems_of(self.cluster.leader(), "schedule_fails")), ([47, 60], {}))

    @pytest.mark.slow
    def test_timer_at_a_moment_follows_the_wall_clock_and_an_idle_cluster_writes_nothing_for_it(self) -> None:
        self.begin(cron="0 0 1 1 *")
        moment = datetime.fromtimestamp(self.now() + 3600, timezone(timedelta(hours=2)))
        self.propose(self.kind.tick_at(moment))
        self.cluster.run(25, step=0.05)  # the members compare their digests
        last = self.cluster.leader().metrics().last
        self.assertEqual((self.ticks(20), self.cluster.leader().metrics().last), ([], last))
        self.set_clock(moment - timedelta(seconds=3))
        [tick] = self.ticks(4)
        self.assertTrue(0 <= tick - moment.timestamp() < 0.2)

    def test_timer_after_a_timedelta_follows_cluster_time_and_one_at_a_past_moment_runs_at_once(self) -> None:
        self.begin()
        self.propose(self.kind.tick_after(timedelta(seconds=5)))
        self.cluster.wall_error += 3600
        self.assertEqual([len(self.ticks(4)), len(self.ticks(2))], [0, 1])
        self.propose(self.kind.tick_at(datetime(1900, 1, 1, tzinfo=UTC)))
        self.assertEqual(len(self.ticks(0.2)), 2)
        error = self.cluster.error(self.cluster.leader().propose(self.kind.tick_at(datetime(2030, 1, 1))))
        self.assertIn("TypeError: at must have a time zone", str(error))

    @pytest.mark.slow
    def test_edited_cron_expression_makes_up_for_no_run(self) -> None:
        self.begin(datetime(2027, 1, 1, 1, 59, 45, tzinfo=UTC), cron="0 2 1 * *")
        self.assertEqual(len(self.ticks(20)), 1)
        self.set_clock(datetime(2027, 1, 15, tzinfo=UTC))
        self.kind = ticking(cron="0 3 1 * *")
        for node_id in (1, 2, 3):
            self.cluster.result(self.restart(node_id, self.kind).wait.ready())
        self.assertEqual(len(self.ticks(2)), 1)
        self.set_clock(datetime(2027, 2, 1, 3, tzinfo=UTC))
        self.assertEqual(len(self.ticks(5)), 2)


@pytest.mark.parametrize(
    ("schedule", "text"),
    [
        ({"every": 0}, "every must be from"),
        ({"every": "1"}, "every must be a number of seconds or a timedelta"),
        ({"every": 1, "cron": "* * * * *"}, "either every, or cron"),
        ({"every": 1, "timezone": "UTC"}, "either every, or cron"),
        ({"cron": "0 25 * * *"}, "cron must be an expression"),
        ({"cron": "0 9 * * * *"}, "it needs five fields"),
        ({"cron": "0 0 30 2 *"}, "cron must be an expression"),
        ({"cron": "0 2 * * *", "timezone": "Berlin"}, "timezone must be a name"),
    ],
)
def test_invalid_schedule_is_refused(schedule: dict[str, Any], text: str) -> None:
    with pytest.raises(TypeError, match=text):
        ticking(**schedule)


@pytest.mark.parametrize("library", ["cronsim", "tzdata"])
def test_cron_without_its_extra_is_refused_with_the_command_to_install_it(
    library: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(sys.modules, library, None)
    with pytest.raises(ImportError, match="extra cron, or run: pip install cronsim tzdata"):
        replicated.command(cron="0 2 * * *")


@pytest.mark.slow
def test_class_with_every_runs_without_the_extra_cron() -> None:
    program = """
import sys
sys.modules.update(cronsim=None, tzdata=None)

from dataclasses import dataclass
import zlayer_consensus as zc
from zlayer_consensus.contrib import replicated
from zlayer_consensus.testing import Cluster

@dataclass
class Ticks(replicated.Replicated):
    count: int = 0

    @replicated.command(every=1)
    def _tick(self) -> None:
        self.count += 1

    @replicated.query
    def read(self) -> int:
        return self.count

with Cluster(Ticks) as cluster:
    cluster.advance(5)
    assert cluster.query(Ticks.read()) > 0
"""
    subprocess.run([sys.executable, "-c", program], check=True, timeout=120)


def test_schedule_of_a_command_with_parameters_is_refused() -> None:
    def clean(self: object, days: int = 1) -> None: ...

    with pytest.raises(TypeError, match="has a schedule, so it cannot have parameters"):
        replicated.command(every=60)(clean)


@dataclass
class Price:
    amount: float = 10
    note: str = field(default="", compare=False)


@dataclass
class Refunds(replicated.Replicated):
    @replicated.command
    def _refund(self, value: Any = 10, price: Price | None = None) -> None:
        pass

    @replicated.command
    def set_and_cancel(self, one: Any, other: Any) -> bool:
        self.timers.set(Refunds._refund(one), after=60)
        return self.timers.cancel(Refunds._refund(other)) and not self.timers.cancel(Refunds._refund(one))

    @replicated.command
    def with_prices(self, one: Price, other: Price) -> bool:
        self.timers.set(Refunds._refund(price=one), after=60)
        return self.timers.cancel(Refunds._refund(10.0, other))


@pytest.mark.slow
def test_timer_is_cancelled_by_exactly_the_calls_that_are_equal_in_python() -> None:
    plus_two = timezone(timedelta(hours=2))
    values: list[Any] = [
        *(10, 10.0, Decimal("10.00"), Decimal("1e1"), 1, True, 0, -0.0, Decimal("-0.0"), 0.1, Decimal("0.1"), 0.5),
        *(Decimal("0.50"), 10**30, 1e30, Decimal("1e30"), float("inf"), Decimal("inf"), "10", b"10", None),
        *(datetime(2027, 1, 1, 10, tzinfo=UTC), datetime(2027, 1, 1, 12, tzinfo=plus_two), datetime(2027, 1, 1, 10)),
        *(
            time(10, tzinfo=UTC),
            time(12, tzinfo=plus_two),
            [1, 2],
            [1.0, 2],
            [2, 1],
            (1, 2),
            {1, 2},
            frozenset({2.0, 1}),
        ),
        *({"a": 1, "b": 2}, {"b": 2.0, "a": 1}, Counter(a=1, b=2), ["number", "5e-1"], ["list", 1, 2]),
    ]
    with Cluster(Refunds, 1) as cluster:
        for one in values:
            calls = [Refunds.set_and_cancel(one, other) for other in values]
            found = cluster.wait(propose_all(cluster.node(), calls))
            for other, is_cancelled in zip(values, found, strict=True):
                assert is_cancelled == (one == other), (one, other)
        assert cluster.propose(Refunds.with_prices(Price(), Price(10.0, "another note")))
        assert not cluster.propose(Refunds.with_prices(Price(1), Price(2)))


def billing(default_fee: int | None) -> Any:
    """Return a release in which ``_charge`` and ``_mail`` have an optional parameter, unless its default is None."""

    @dataclass
    class First(replicated.Replicated, name="billing"):
        charged: list[int] = field(default_factory=list)

        @replicated.command
        def arm(self, fees: list[int]) -> None:
            self.timers.set(type(self)._charge("anna", *fees), after=60)

        @replicated.command
        def disarm(self, fees: list[int]) -> bool:
            return self.timers.cancel(type(self)._charge("anna", *fees))

        @replicated.command
        def remind(self) -> None:
            self._mail.enqueue("anna")

        @replicated.command
        def _charge(self, customer: str) -> None:
            self.charged.append(0)

        @replicated.task
        @staticmethod
        def _mail(customer: str) -> None:
            pass

    @dataclass
    class Later(First, name="billing"):
        @replicated.command
        def _charge(self, customer: str, fee: int = default_fee or 0) -> None:
            self.charged.append(fee)

        @replicated.task
        @staticmethod
        def _mail(customer: str, fee: int = 0) -> None:
            pass

    return First if default_fee is None else Later


@pytest.mark.parametrize("fees", [[], [60], [120], [5]])
@pytest.mark.parametrize("is_cancelled", [False, True])
def test_timer_keeps_its_arguments_and_is_found_after_a_default_has_changed(
    fees: list[int], is_cancelled: bool
) -> None:
    old, new = billing(60), billing(120)
    with Cluster(old, 1) as cluster:
        cluster.propose(old.arm(fees))
        cluster.restart(1, new)
        assert not is_cancelled or cluster.propose(new.disarm(fees))
        cluster.skip(61)
        assert cluster.read_state(lambda state: state.charged) == ([] if is_cancelled else fees or [60])


def test_timers_that_have_become_equal_through_a_new_default_both_run() -> None:
    old, new = billing(60), billing(120)
    with Cluster(old, 1) as cluster:
        cluster.propose(old.arm([]))
        cluster.propose(old.arm([120]))
        cluster.restart(1, new)
        cluster.skip(61)
        assert cluster.read_state(lambda state: sorted(state.charged)) == [60, 120]


def test_timers_and_tasks_run_after_the_rollback_of_an_optional_parameter_that_they_do_not_use() -> None:
    old, new = billing(None), billing(60)
    with Cluster(old, 1) as cluster:
        cluster.restart(1, new)
        cluster.propose(new.arm([]))
        cluster.propose(new.remind())
        cluster.restart(1, old)
        cluster.run_tasks()
        cluster.skip(61)
        assert (cluster.read_state(lambda state: state.charged), cluster.pending_tasks()) == ([0], [])


@dataclass
class Poller(replicated.Replicated):
    ticks: int = 0

    @replicated.command
    def poll(self, deadline: datetime) -> None:
        self.timers.set(Poller.poll(deadline), at=deadline)

    @replicated.command(every=1)
    def _tick(self) -> None:
        self.ticks += 1


def test_timer_that_sets_itself_for_a_past_moment_holds_up_no_other() -> None:
    with Cluster(Poller, 1) as cluster:
        cluster.propose(Poller.poll(datetime(2000, 1, 1, tzinfo=UTC)))
        cluster.advance(timedelta(seconds=2.5))
        assert cluster.read_state(lambda poller: poller.ticks) == 2
