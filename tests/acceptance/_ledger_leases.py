"""The ledger as a state machine that also has leases, and a worker that claims a job with one.

``python -m _ledger_leases JOB WORKER TTL ADDRESS...``

Several versions of the package run a copy of this file, so it imports nothing else from ``tests``.
"""

from __future__ import annotations

import os
import sys
from dataclasses import dataclass, field
from ipaddress import IPv4Address
from typing import TYPE_CHECKING, Any

import zlayer_consensus as zc
from zlayer_consensus import blocking

if TYPE_CHECKING or __package__:
    from . import _ledger_machine
else:  # this is the copy
    import _ledger_machine


@dataclass(frozen=True)
class Claim(zc.Command[bool]):
    lease: zc.LeaseId
    job: str


@dataclass(frozen=True)
class IsFree(zc.Query[bool]):
    job: str


@dataclass
class LeasedBook(_ledger_machine.Book):
    leases: dict[zc.LeaseId, int] = field(default_factory=dict)
    claims: dict[str, zc.LeaseId] = field(default_factory=dict)


def _apply(book: LeasedBook, command: Claim | _ledger_machine.Append, context: object) -> object:
    if isinstance(command, Claim):
        return book.claims.setdefault(command.job, command.lease) == command.lease
    return _ledger_machine.apply(book, command, context)


def _free_claims(book: LeasedBook, ended: zc.LeaseId, context: object) -> None:
    book.claims = {job: lease for job, lease in book.claims.items() if lease != ended}


def _query(book: LeasedBook, query: IsFree | _ledger_machine.Items) -> object:
    if isinstance(query, IsFree):
        return query.job not in book.claims
    return len(book.items), book.items[: query.limit]


_COMMANDS = _ledger_machine.Append | Claim | zc.LeaseCommand

application: zc.Application[Any, Any, Any] = zc.Application(
    lambda: zc.FunctionStateMachine(LeasedBook(), _apply, leases=lambda book: book.leases, on_lease_end=_free_claims),
    name="machine",
    types=zc.declare_raft_types(
        _COMMANDS,
        client_commands=_COMMANDS,
        client_queries=_ledger_machine.Items | IsFree,
        conversions={IPv4Address: (str, IPv4Address)},
        refusals=_ledger_machine.Forbidden,
    ),
    query=_query,
)


def main(job: str, worker: str, ttl: str, *addresses: str) -> None:
    """Print where the package is, and then run the job whenever it is free. The job does not end by itself."""

    def work(lease: blocking.Lease) -> None:
        while not client.propose(Claim(lease.id, job)):
            client.wait_until(IsFree(job))
        code = blocking.run_process(lease, [sys.executable, "-S", "_ledger_job.py", job, worker])
        sys.exit(f"the job has ended with the code {code}")

    print(zc.__file__, flush=True)
    with blocking.ApplicationClient(application, list(addresses), token=os.environ["ZCONSENSUS_TOKEN"]) as client:
        blocking.while_leased(client, work, ttl=float(ttl))


if __name__ == "__main__":
    main(*sys.argv[1:])
