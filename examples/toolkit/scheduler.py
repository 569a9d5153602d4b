"""Runs each job, which is a line for the shell, at one worker at a time.

A cluster with a worker in each node: zconsensus dev scheduler:application
A further worker: python scheduler.py NAME
"""

import sys
from collections import deque
from dataclasses import dataclass, field

from twisted.internet.defer import CancelledError
from twisted.internet.task import react
from twisted.logger import Logger, globalLogBeginner, textFileLogObserver

import zlayer_consensus as zc
from zlayer_consensus.client import ApplicationClient

HISTORY_SIZE = 1000
PAGE_SIZE = 100


@dataclass(frozen=True)
class Run:
    job: str
    worker: str


@dataclass(frozen=True)
class Result:
    index: int
    run: Run
    exit_code: int


@dataclass(frozen=True)
class Submit(zc.Command[None]):
    job: str


@dataclass(frozen=True)
class Claim(zc.Command[Run | None]):
    lease: zc.LeaseId
    worker: str


@dataclass(frozen=True)
class Finish(zc.Command[None]):
    lease: zc.LeaseId
    exit_code: int


@dataclass(frozen=True)
class HasWork(zc.Query[bool]):
    pass


@dataclass(frozen=True)
class Running(zc.Query[list[Run]]):
    pass


@dataclass(frozen=True)
class History(zc.Query[list[Result]]):
    after: int = 0  # the index of the last result on the previous page


@dataclass
class Jobs:
    pending: deque[str] = field(default_factory=deque)
    running: dict[zc.LeaseId, Run] = field(default_factory=dict)
    history: list[Result] = field(default_factory=list)
    leases: dict[zc.LeaseId, int] = field(default_factory=dict)


def apply(state, command, context):
    match command:
        case Submit(job):
            if len(job) > 1000 or "\0" in job:
                raise zc.DomainError("invalid", "a job has at most 1000 characters, and no NUL")
            state.pending.append(job)
        case Claim(lease, worker):
            if state.pending and lease not in state.running:  # a repeated claim gets the same job
                state.running[lease] = Run(state.pending.popleft(), worker)
            return state.running.get(lease)
        case Finish(lease, exit_code):
            if lease in state.running:
                state.history.append(Result(context.index, state.running.pop(lease), exit_code))
                del state.history[:-HISTORY_SIZE]


def requeue(state, lease, context):
    if lease in state.running:
        state.pending.appendleft(state.running.pop(lease).job)


def query(state, asked):
    match asked:
        case HasWork():
            return bool(state.pending)
        case Running():
            return list(state.running.values())
        case History(after):
            return [result for result in state.history if result.index > after][:PAGE_SIZE]


def run_line(job, lease):
    return zc.run_process(lease, ["/bin/sh", "-c", job], grace=1)


def run_worker(calls, name, run_job=run_line, ttl=10):
    """Run one job after the other. ``calls`` is a node or a client."""

    async def work(lease):
        while True:
            await calls.wait_until(HasWork())
            if run := await calls.propose(Claim(lease.id, name)):
                try:
                    exit_code = await run_job(run.job, lease)
                except (CancelledError, zc.TemporaryError, zc.OutcomeUnknown):
                    raise  # the job runs again
                except Exception:  # it would end this worker, and then the next
                    Logger("scheduler").failure("could not run {job!r}", job=run.job)
                    exit_code = 255
                await calls.propose(Finish(lease.id, exit_code))

    return zc.while_leased(calls, work, ttl=ttl)


def run_remote_worker(reactor, name, run_job=run_line):
    """Run a worker until SIGTERM or Ctrl-C. Then wait until its job has stopped, and its lease is released."""

    def stop():
        working.cancel()
        return working

    working = run_worker(ApplicationClient(reactor, application), name, run_job)
    reactor.addSystemEventTrigger("before", "shutdown", stop)
    return working.addErrback(lambda failure: failure.trap(CancelledError))


COMMANDS = Submit | Claim | Finish | zc.LeaseCommand

application = zc.Application(
    lambda: zc.FunctionStateMachine(Jobs(), apply, leases=lambda state: state.leases, on_lease_end=requeue),
    name="scheduler",
    types=zc.declare_raft_types(COMMANDS, client_commands=COMMANDS, client_queries=HasWork | Running | History),
    query=query,
    main=lambda node: run_worker(node, f"node {node.node_id}"),
)

if __name__ == "__main__":
    globalLogBeginner.beginLoggingTo([textFileLogObserver(sys.stderr)])
    react(run_remote_worker, [sys.argv[1]])
