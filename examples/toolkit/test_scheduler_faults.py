"""Runs the scheduler's workers in the simulator. Run it with: pytest test_scheduler_faults.py"""

from scheduler import Submit, application, run_worker
from twisted.internet.task import deferLater

from zlayer_consensus.testing.simulation import simulate


def worker(calls, random):
    def run_job(job, lease):
        return deferLater(calls.clock, random.choice([0, 0, 2]), lambda: 0)

    return run_worker(calls, "anna", run_job, ttl=3)


def jobs(state):
    runs = [*state.running.values(), *(result.run for result in state.history)]
    return [*state.pending, *(run.job for run in runs)]


def check(before, command, after):
    submitted = [command.job] if isinstance(command, Submit) else []
    assert sorted(jobs(after)) == sorted(jobs(before) + submitted)
    assert after.running.keys() <= after.leases.keys()


def test_no_job_is_lost_or_stays_claimed():
    simulate(application, commands=lambda random, client: Submit(str(random.random())), programs=[worker], check=check)
