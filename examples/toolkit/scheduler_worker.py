"""A worker for scheduler.py without Twisted. Run it with: python scheduler_worker.py"""

import signal
from contextlib import suppress

from scheduler import Claim, Finish, HasWork, application

from zlayer_consensus import blocking


def work(lease):
    while True:
        client.wait_until(HasWork())
        if run := client.propose(Claim(lease.id, "berta")):
            exit_code = blocking.run_process(lease, ["/bin/sh", "-c", run.job], grace=1)
            client.propose(Finish(lease.id, exit_code))


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # like Ctrl-C, it stops the job and waits for its end
    with blocking.ApplicationClient(application) as client, suppress(KeyboardInterrupt):
        blocking.while_leased(client, work)
