"""A worker for the cluster of jobs.py. Start as many as you like."""

from jobs import Jobs

from zlayer_consensus import blocking

with blocking.ApplicationClient(Jobs) as client:
    while True:
        client.wait_until(Jobs.ready())
        if job := client.propose(Jobs.claim()):
            print("working on", job.body, flush=True)
            client.propose(Jobs.finish(job))
