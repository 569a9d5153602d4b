"""State machines that hold many objects of one shape each."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field, replace
from typing import Any

import zlayer_consensus as zc

FILL_AT_ONCE = 2000
"""So many objects take ``apply`` a few milliseconds."""


@dataclass(frozen=True)
class Fill:
    """Create objects with consecutive keys."""

    first: int
    count: int


@dataclass(frozen=True)
class Touch:
    """Change one object; the result is the number of such changes so far."""

    key: int


@dataclass(frozen=True)
class Touches(zc.Query[int]):
    """The number of changes so far."""


@dataclass(frozen=True)
class FrozenJob:
    name: str
    owner: str
    tries: int
    is_done: bool


@dataclass
class Job:
    name: str
    owner: str
    tries: int
    is_done: bool


def _application(
    kind: Any, make: Callable[[int], Any], touch: Callable[[Any], Any], version: int = 1
) -> zc.Application:
    """Return an application whose objects have this type. ``touch`` returns the object after a change."""

    @dataclass
    class State:
        jobs: Any = field(default_factory=dict)
        touches: int = 0

    State.__annotations__["jobs"] = dict[int, kind]

    def apply(state: State, command: Fill | Touch) -> int:
        if isinstance(command, Fill):
            state.jobs.update((key, make(key)) for key in range(command.first, command.first + command.count))
        else:
            state.jobs[command.key] = touch(state.jobs[command.key])
            state.touches += 1
        return state.touches

    return zc.Application(
        lambda: zc.FunctionStateMachine(State(), apply),
        name="jobs",
        version=version,
        types=zc.declare_raft_types(Fill | Touch, int, client_commands=Fill | Touch, client_queries=Touches),
        query=lambda state, _query: state.touches,
    )


def _job(key: int) -> Job:
    return Job(f"job-{key}", "anna", 0, is_done=False)


def _retry(job: Job) -> Job:
    job.tries += 1
    return job


def _retry_dict(job: dict[str, Any]) -> dict[str, Any]:
    job["tries"][0] += 1
    return job


frozen = _application(
    FrozenJob,
    lambda key: FrozenJob(f"job-{key}", "anna", 0, is_done=False),
    lambda job: replace(job, tries=job.tries + 1),
)
mutable = _application(Job, _job, _retry)
mutable_2 = _application(Job, _job, _retry, version=2)
dicts = _application(Any, lambda key: {"name": f"job-{key}", "owner": "anna", "tries": [0]}, _retry_dict)
