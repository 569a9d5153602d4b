"""Draws a plan from a seed, runs it, and reduces one that breaks a promise."""

from __future__ import annotations

import gc
from collections.abc import Iterator, Sequence
from random import Random
from typing import Any, Final, NamedTuple, Protocol

from twisted.internet.defer import Deferred, gatherResults
from twisted.python.failure import Failure

from zlayer_consensus.testing.simulation._run import _divert_log

from ._bank import ACCOUNTS, CLOSED_ACCOUNT, OBSERVERS
from ._checks import QUIET_SECONDS
from ._cluster import Cluster, Setup
from ._history import History
from ._traffic import Caller, spread

MEMBERS: Final = ((3, 0), (3, 0), (3, 0), (3, 1), (5, 0))
"""The numbers of voters and learners that a plan may have."""
DELAYS: Final = (0.001, 0.004, 0.02)
_DRAIN_SECONDS, _LONGEST_SECONDS = 600.0, 15_000.0
_SHOWN_EVENTS: Final = 25


class Activity(Protocol):
    async def run(self, caller: Caller) -> None: ...


class Step(NamedTuple):
    """An activity that starts so many seconds into its episode. With a seed of its own, it survives a reduction."""

    start: float
    activity: Activity
    seed: int = 0


class Episode(NamedTuple):
    """Activities that overlap, and the idle seconds after them."""

    steps: list[Step]
    idle: float = 0.0


class Plan(NamedTuple):
    setup: Setup
    episodes: list[Episode]
    seed: int = 0


def draw_episodes(
    random: Random, background_kinds: Sequence[Any], occasional_kinds: Sequence[Any], rollout_kind: Any
) -> list[Episode]:
    """Return episodes with a random subset of the activities, since one often keeps another from reaching a bug."""
    background = [each.draw(random) for each in background_kinds if random.random() < 0.7]
    occasional = [each for each in occasional_kinds if random.random() < 0.5]
    has_rollouts, episodes = random.random() < 0.8, []
    for _ in range(random.randint(2, 3)):
        middle = spread(random, 5, 30)
        starts: list[tuple[float, Activity]] = [(0, each) for each in background]
        if has_rollouts and random.random() < 0.8:
            starts.append((middle, rollout := rollout_kind.draw(random)))
            middle += rollout.downtime
        for kind in (each for each in occasional if random.random() < 0.6):
            # Activities meet only if they start close to each other. A takeover is over in half a second.
            distance = spread(random, 0.3, 40)
            start = middle + (random.uniform(0, 0.3) if random.random() < 0.4 else random.choice((-distance, distance)))
            starts.append((round(max(0, start), 2), kind.draw(random)))
        idle = 3700 if random.random() < 0.005 else spread(random, 0.1, 150)  # an hour ends sessions
        episodes.append(Episode([Step(*each, random.getrandbits(16)) for each in starts], idle))
    return episodes


async def _run_episode(cluster: Cluster, episode: Episode) -> None:
    async def take(step: Step) -> None:
        await cluster.sleep(step.start)
        cluster.note(f"--- {step.activity}")
        await step.activity.run(Caller(cluster, Random(step.seed), lambda: is_wanted))

    def take_all(*, in_background: bool) -> Deferred[list[None]]:
        steps = [each for each in episode.steps if isinstance(each.activity, cluster.BACKGROUND) == in_background]
        return gatherResults([Deferred.fromCoroutine(take(each)) for each in steps], consumeErrors=True)

    is_wanted, background = True, take_all(in_background=True)
    await take_all(in_background=False)
    await cluster.sleep(8)
    is_wanted = False
    await background
    await cluster.sleep(episode.idle)


async def _live(cluster: Cluster, plan: Plan) -> None:
    await cluster.bootstrap()
    for episode in plan.episodes:
        await _run_episode(cluster, episode)
    runs = cluster.history.runs

    def is_quiet() -> bool:
        last = next((each.time for each in reversed(runs) if each.method != "schedule"), 0)
        return cluster.now > max(last, ended) + QUIET_SECONDS + 1

    ended = cluster.now - plan.episodes[-1].idle
    await cluster.until(is_quiet, _DRAIN_SECONDS)
    for account in (*ACCOUNTS, CLOSED_ACCOUNT):
        node = cluster.random.choice(list(cluster.processes.values())).node
        cluster.history.statements[account] = await node.query(cluster.make_statement(account))


def run(plan: Plan) -> History:
    """Run a plan, and return its history with all violations. It ends early if promise 1 is broken."""
    observers: list[Any] = []
    diversion = _divert_log(observers)
    gc.disable()  # so that the run does not depend on when it collects
    gc.freeze()
    try:
        return _run(plan, observers)
    finally:
        observers.clear()
        OBSERVERS.clear()
        while gc.collect():  # now, while nobody sees what the abandoned processes log
            pass
        gc.unfreeze()
        gc.enable()
        diversion.restore()


def _run(plan: Plan, log_observers: list[Any]) -> History:
    cluster, ended = plan.setup.make_cluster(plan.seed), list[Failure | None]()
    history = cluster.history
    log_observers.append(cluster.logged)
    OBSERVERS.append(cluster.method_started)
    _ = Deferred.fromCoroutine(_live(cluster, plan)).addBoth(ended.append)
    cluster.timeline.run(_LONGEST_SECONDS, lambda: bool(ended) or any(each.promise == 1 for each in history.violations))
    history.end = cluster.now
    gc.collect()  # logs the errors that no Deferred has handled
    if ended == [None]:
        history.violations += cluster.check()
    elif not history.violations:
        cluster.violated(1, "the run does not end", "".join(each.getTraceback() for each in ended if each))
    for node_id in cluster.processes:
        cluster.kill(node_id)
    return history


def first_violations(plan: Plan) -> dict[str, str]:
    """Run a plan, and return the first violation of each kind."""
    found = reversed(run(plan).violations)
    return {each.kind: f"promise {each.promise} at {each.time:.2f} s: {each.kind}: {each.text}" for each in found}


def _without(plan: Plan, steps: list[Step]) -> Plan:
    episodes = [each._replace(steps=[one for one in each.steps if one not in steps]) for each in plan.episodes]
    return plan._replace(episodes=[each for each in episodes if each.steps] or [Episode([])])


def reduce(plan: Plan, kind: str) -> Plan:
    """Switch off each episode, and then each activity, that a kind of violation does not need."""
    episodes = [each.steps for each in reversed(plan.episodes)]
    for steps in episodes + [[step] for each in episodes for step in each]:
        smaller = _without(plan, steps)
        if smaller != plan and any(each.kind == kind for each in run(smaller).violations):
            plan = smaller
    return plan


def report(plan: Plan, kind: str) -> Iterator[str]:
    """Yield the lines for a kind of violation: the promise, the plan, and the events before its first occurrence."""
    history = run(plan)
    first = next(each for each in history.violations if each.kind == kind)
    yield f"Promise {first.promise} is broken at {first.time:.2f} s: {kind}: {first.text}"
    yield f"  {plan.setup}"
    for episode in plan.episodes:
        yield from (f"    at +{step.start:g} s: {step.activity}" for step in episode.steps)
        yield f"    then idle for {episode.idle:g} s"
    for time, text in [each for each in history.events if each[0] <= first.time][-_SHOWN_EVENTS:]:
        yield f"  {time:8.2f} {text[:200]}"
