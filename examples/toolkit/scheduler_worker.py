"""A worker for scheduler.py without Twisted. Run it with: python scheduler_worker.py"""

from scheduler import Claim, Finish, HasWork, application

from zlayer_consensus import blocking


def work(lease):
    while True:
        client.wait_until(HasWork())
        if run := client.propose(Claim(lease.id, "berta")):
            exit_code = blocking.run_process(lease, ["/bin/sh", "-c", run.job])
            client.propose(Finish(lease.id, exit_code))


if __name__ == "__main__":
    with blocking.ApplicationClient(application) as client:
        blocking.while_leased(client, work)
