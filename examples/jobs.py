"""A queue of jobs: an application with types of its own."""

from collections import deque
from dataclasses import dataclass, field
from enum import Enum

from zlayer_consensus import Application, DomainError, declare_raft_types


class Status(Enum):
    WAITING = "waiting"
    DONE = "done"


@dataclass
class Job:
    """A part of the state, and a result."""

    id: int
    text: str
    status: Status = Status.WAITING


@dataclass
class Queue:
    """The state."""

    jobs: dict[int, Job] = field(default_factory=dict)
    last_done: deque[int] = field(default_factory=lambda: deque(maxlen=100))


@dataclass(frozen=True)
class Add:
    text: str


@dataclass(frozen=True)
class Finish:
    id: int


def work(queue, command, context):
    """Execute a command; return the job as it is then."""
    if isinstance(command, Add):
        job = queue.jobs[context.index] = Job(context.index, command.text)
    elif command.id not in queue.jobs:
        raise DomainError("no_such_job", f"there is no job {command.id}")
    else:
        job = queue.jobs[command.id]
        job.status = Status.DONE
        queue.last_done.append(job.id)
    return job


jobs = Application(Queue(), work, types=declare_raft_types(request=Add | Finish, response=Job))
