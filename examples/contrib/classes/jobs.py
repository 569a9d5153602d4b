"""A job queue with a visibility timeout, retries and dead letters. Run it with: zconsensus dev jobs:Jobs"""

from dataclasses import dataclass

from zlayer_consensus.contrib import replicated
from zlayer_consensus.contrib.replicated.sqlite import ReplicatedDatabase


@dataclass
class Job:
    id: int
    body: str
    attempt: int


class Jobs(ReplicatedDatabase):
    ATTEMPTS = 3
    NEXT = "SELECT min(id) FROM jobs WHERE state = 'ready'"
    migrations = {
        "jobs": """
            CREATE TABLE jobs (
                id INTEGER PRIMARY KEY AUTOINCREMENT, body TEXT, attempt INT DEFAULT 0, state TEXT DEFAULT 'ready'
            );
            CREATE INDEX by_state ON jobs (state, id);
        """
    }

    @replicated.command
    def add(self, body: str) -> int:
        return self.db.execute("INSERT INTO jobs (body) VALUES (?)", [body]).lastrowid

    @replicated.command
    def claim(self, seconds: float = 30) -> Job | None:
        """Hide the next job from other workers, until it is finished or the time is up."""
        sql = f"UPDATE jobs SET state = 'claimed', attempt = attempt + 1 WHERE id = ({self.NEXT}) RETURNING *"
        if job := self.db.execute(sql).into(Job).fetchone():
            self.timers.set(Jobs.retry(job.id, job.attempt), after=seconds)
        return job

    @replicated.command(frees_space=True)
    def finish(self, job: Job) -> bool:
        """Return False if the claim has expired, so that another worker may have the job."""
        if is_claimed := self.timers.cancel(Jobs.retry(job.id, job.attempt)):
            self.db.execute("DELETE FROM jobs WHERE id = ?", [job.id])
        return is_claimed

    @replicated.command
    def retry(self, id: int, attempt: int) -> None:
        self.timers.cancel(Jobs.retry(id, attempt))
        state = "ready" if attempt < self.ATTEMPTS else "dead"
        self.db.execute("UPDATE jobs SET state = ? WHERE id = ? AND attempt = ?", [state, id, attempt])

    @replicated.query
    def ready(self) -> bool:
        return self.db.execute("SELECT 1 FROM jobs WHERE state = 'ready'").fetchone() is not None

    @replicated.query
    def dead_letters(self) -> list[Job]:
        return self.db.execute("SELECT * FROM jobs WHERE state = 'dead' ORDER BY id LIMIT 1000").into(Job).fetchall()
