"""``while_leased`` of ``aio`` and ``blocking``: with the clients of a ``Cluster``, and with real nodes and clients."""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import subprocess
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import zlayer_consensus as zc
from tests.kits.applications.claims import CLAIMS, Claim
from tests.kits.system import free_ports
from zlayer_consensus import aio, blocking, errors
from zlayer_consensus.testing import Cluster


@pytest.fixture
def cluster() -> Iterator[Cluster]:
    with Cluster(CLAIMS, 1) as cluster:
        yield cluster


def leases_and_commands(cluster: Cluster) -> tuple[int, list[str]]:
    cluster.advance(0.1)
    return cluster.read_state(lambda state: (len(state.leases), state.applied))


def test_blocking_work_outlasts_the_time_to_live_in_the_thread_of_its_caller(cluster: Cluster) -> None:
    def work(lease: blocking.Lease) -> tuple[bool, int]:
        lease.sleep(7)
        return client.propose(Claim(lease.id)), threading.get_ident()

    client = cluster.client()
    assert blocking.while_leased(client, work, ttl=2.5) == (True, threading.get_ident())
    assert leases_and_commands(cluster) == (0, ["Claim"])


def test_blocking_work_is_woken_by_the_loss_cannot_use_its_lease_and_starts_again(cluster: Cluster) -> None:
    def work(lease: blocking.Lease) -> str:
        if times:
            return "done"
        cluster.crash(1)
        with contextlib.suppress(Exception):
            lease.sleep(60)
        times.append(cluster.clock.seconds() - start)
        cluster.restart(1)
        return str(client.propose(Claim(lease.id)))

    client = cluster.client()
    times: list[float] = []
    start = cluster.clock.seconds()
    assert blocking.while_leased(client, work, ttl=3) == "done"
    assert times == [pytest.approx(2.7, abs=0.05)]
    assert leases_and_commands(cluster) == (0, [])


@pytest.mark.parametrize("error", [KeyError("a bug"), KeyboardInterrupt()])
def test_lease_runs_out_after_an_exception_of_blocking_work(cluster: Cluster, error: BaseException) -> None:
    def work(_lease: blocking.Lease) -> None:
        raise error

    with pytest.raises(type(error)):
        blocking.while_leased(cluster.client(), work, ttl=2)
    assert leases_and_commands(cluster) == (1, [])
    cluster.advance(2)
    assert leases_and_commands(cluster) == (0, [])


def test_partition_of_a_client_stops_its_renewals(cluster: Cluster) -> None:
    def work(lease: blocking.Lease) -> None:
        cluster.partition([client])
        with pytest.raises(zc.DomainError):
            lease.sleep(60)
        raise KeyboardInterrupt

    client = cluster.client()
    with pytest.raises(KeyboardInterrupt):
        blocking.while_leased(client, work, ttl=1)


def test_closed_client_ends_the_call(cluster: Cluster) -> None:
    def work(lease: blocking.Lease) -> None:
        client.close()
        lease.sleep(60)

    client = cluster.client()
    with pytest.raises(errors.ClientClosed):
        blocking.while_leased(client, work, ttl=1)


def test_wrong_arguments_are_refused(cluster: Cluster) -> None:
    async def work(_lease: object) -> None:
        pass

    wrong: Any
    for wrong in (cluster, cluster.aio_client(), cluster.twisted_client()):
        with pytest.raises(TypeError, match="needs a blocking"):
            blocking.while_leased(wrong, print)
    for wrong in (cluster.client(), cluster.node()):
        with pytest.raises(TypeError, match="for asyncio"):
            asyncio.run(aio.while_leased(wrong, work))
    with pytest.raises(TypeError, match="the work"):
        _ = blocking.while_leased(cluster.client(), work)
    with pytest.raises(ValueError, match="ttl"):
        blocking.while_leased(cluster.client(), print, ttl=0)


def test_task_is_cancelled_at_the_loss_and_starts_again(cluster: Cluster) -> None:
    async def work(_lease: zc.Lease) -> str:
        if not times:
            cluster.crash(1)
            try:
                await asyncio.Future()
            finally:
                times.append(cluster.clock.seconds() - start)
                cluster.restart(1)
        return "done"

    times: list[float] = []
    start = cluster.clock.seconds()
    assert asyncio.run(aio.while_leased(cluster.aio_client(), work, ttl=3)) == "done"
    assert times == [pytest.approx(2.7, abs=0.05)]


def test_cancelled_caller_waits_for_the_work_which_keeps_its_lease_but_cannot_use_it(cluster: Cluster) -> None:
    async def work(lease: zc.Lease) -> None:
        holding.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await asyncio.Future()
        for _ in range(2000):  # as a task group of anyio does
            holding.cancel()
            await asyncio.sleep(0)
        end = cluster.clock.seconds() + 3
        while cluster.clock.seconds() < end:
            with contextlib.suppress(zc.DomainError):
                await client.propose(Claim(lease.id))
        alive.append(lease.alive)

    client = cluster.aio_client()
    alive: list[bool] = []
    with asyncio.Runner() as runner:
        holding = runner.get_loop().create_task(aio.while_leased(client, work, ttl=1))
        runner.run(asyncio.wait([holding]))
    assert (holding.cancelled(), alive) == (True, [True])
    assert leases_and_commands(cluster) == (0, [])


def test_lease_of_a_closed_event_loop_runs_out(cluster: Cluster) -> None:
    async def work(_lease: zc.Lease) -> None:
        loop.stop()

    loop = asyncio.new_event_loop()
    loop.set_exception_handler(lambda *_: None)  # it would report the pending task
    holding = loop.create_task(aio.while_leased(cluster.aio_client(), work, ttl=1))
    loop.run_forever()
    loop.close()
    cluster.advance(2)
    assert (holding.done(), leases_and_commands(cluster)) == (False, (0, []))


@pytest.mark.slow
@pytest.mark.parametrize("turns", range(12))
def test_cancellation_at_any_moment_ends_the_call(cluster: Cluster, turns: int) -> None:
    async def main() -> None:
        holding = asyncio.create_task(aio.while_leased(cluster.aio_client(), lambda _: asyncio.Future(), ttl=1))
        for _ in range(turns):
            await asyncio.sleep(0)
        holding.cancel()
        await asyncio.wait([holding])
        assert holding.cancelled()

    asyncio.run(main())
    cluster.advance(1.1)
    assert leases_and_commands(cluster) == (0, [])


@pytest.mark.slow
def test_real_nodes_and_clients_hold_leases(tmp_path: Path) -> None:
    peer, address = (f"127.0.0.1:{port}" for port in free_ports(2))
    members = [zc.InitialMember(1, peer, address)]

    def work(lease: Any) -> bool:
        first = lease.remaining
        end = time.monotonic() + first
        while time.monotonic() + lease.remaining < end + 0.5:  # until a renewal, although this blocks
            assert lease.alive
            time.sleep(0.05)
        return True

    async def async_work(lease: zc.Lease) -> bool:
        return work(lease)

    async def main() -> None:
        async with aio.Node(1, members, tmp_path, CLAIMS) as node, aio.ApplicationClient(CLAIMS, [address]) as client:
            assert await aio.while_leased(node, async_work, ttl=4)
            assert await aio.while_leased(client, async_work, ttl=4)

    asyncio.run(main())
    with blocking.Node(1, members, tmp_path, CLAIMS) as node, blocking.ApplicationClient(CLAIMS, [address]) as client:
        assert blocking.while_leased(node, work, ttl=4)
        assert blocking.while_leased(client, work, ttl=4)
        node.wait_until(lambda state: len(state.ended) >= 4, timeout=30)


def test_process_cannot_follow_the_clock_of_a_test(cluster: Cluster) -> None:
    with pytest.raises(RuntimeError, match="clock of a test"):
        blocking.while_leased(cluster.client(), lambda lease: blocking.run_process(lease, ["true"]))
    with pytest.raises(RuntimeError, match="clock of a test"):
        asyncio.run(aio.while_leased(cluster.aio_client(), lambda lease: aio.run_process(lease, ["true"])))


@pytest.mark.slow
def test_work_runs_processes_and_a_cancellation_waits_for_their_end(tmp_path: Path) -> None:
    peer, address = (f"127.0.0.1:{port}" for port in free_ports(2))
    pid = tmp_path / "pid"
    stubborn = ["/bin/sh", "-c", "trap '' TERM; echo $$ >pid; exec sleep 180"]

    async def work(lease: zc.Lease) -> bool:
        job = asyncio.create_task(aio.run_process(lease, stubborn, cwd=tmp_path, grace=0.5))
        while not (pid.exists() and pid.read_text()):
            await asyncio.sleep(0.02)
        while job.cancel():
            await asyncio.sleep(0.02)
        assert job.cancelled()
        with pytest.raises(ProcessLookupError):
            os.kill(int(pid.read_text()), 0)
        with pytest.raises(FileNotFoundError):
            await aio.run_process(lease, ["no-such-program"])
        return await client.propose(Claim(lease.id))

    with blocking.Node(1, [zc.InitialMember(1, peer, address)], tmp_path / "data", CLAIMS) as node:
        assert blocking.while_leased(node, lambda lease: blocking.run_process(lease, ["/bin/sh", "-c", "exit 3"])) == 3
        client = aio.ApplicationClient(CLAIMS, [address])

        async def main() -> None:
            async with client:
                assert await aio.while_leased(client, work, ttl=60)

        asyncio.run(main())


@pytest.mark.slow
def test_work_that_retries_a_stopped_job_and_misses_its_cancellation_starts_again(tmp_path: Path) -> None:
    """A ``TaskGroup`` that has failed swallows a cancellation, and blocking work gets none."""

    def work(lease: blocking.Lease) -> str:
        leases.append(lease)
        if len(leases) > 1:
            return "done"
        for _ in range(3):
            try:
                blocking.run_process(lease, ["/bin/sh", "-c", "kill $PPID; sleep 180"])
            except (zc.OutcomeUnknown, zc.TemporaryError) as error:
                caught.append(type(error))
        return "stuck"

    leases: list[blocking.Lease] = []
    caught: list[type] = []
    with blocking.Node(1, {1: f"127.0.0.1:{free_ports(1)[0]}"}, tmp_path / "data", CLAIMS) as node:
        assert blocking.while_leased(node, work, ttl=60) == "done"
    assert caught == [zc.OutcomeUnknown]


@pytest.mark.slow
def test_timeout_stops_the_job_and_the_work_can_record_that(tmp_path: Path) -> None:
    def work(lease: blocking.Lease) -> bool:
        assert blocking.run_process(lease, ["true"], timeout=60) == 0
        with pytest.raises(subprocess.TimeoutExpired) as raised:
            blocking.run_process(lease, ["/bin/sh", "-c", "sleep 180 & echo $! >pid; wait"], cwd=tmp_path, timeout=0.5)
        assert raised.value.timeout == 0.5
        for pid in tmp_path.glob("pid"):  # on a busy machine, the job may not have got so far
            assert not pid.read_text() or not Path("/proc", pid.read_text().strip()).exists()
        with pytest.raises(ValueError, match="timeout must be"):
            blocking.run_process(lease, ["true"], timeout=-1)
        return node.propose(Claim(lease.id))

    with blocking.Node(1, {1: f"127.0.0.1:{free_ports(1)[0]}"}, tmp_path / "data", CLAIMS) as node:
        assert blocking.while_leased(node, work, ttl=60)


@pytest.mark.slow
@pytest.mark.parametrize("interruption", [KeyboardInterrupt, SystemExit])
def test_job_that_a_signal_handler_has_stopped_cannot_be_reported(tmp_path: Path, interruption: type) -> None:
    def interrupt(*_: object) -> None:
        raise interruption

    def work(lease: blocking.Lease) -> None:
        try:
            blocking.run_process(lease, ["/bin/sh", "-c", f"kill -USR1 {os.getpid()}; sleep 180"])
        finally:
            with pytest.raises(zc.DomainError, match="its job was stopped"):
                node.propose(Claim(lease.id))

    former = signal.signal(signal.SIGUSR1, interrupt)
    try:
        node = blocking.Node(1, {1: f"127.0.0.1:{free_ports(1)[0]}"}, tmp_path / "data", CLAIMS)
        with node, pytest.raises(interruption):
            blocking.while_leased(node, work, ttl=60)
    finally:
        signal.signal(signal.SIGUSR1, former)


def test_work_that_swallows_the_cancellation_of_all_tasks_cannot_use_its_lease(cluster: Cluster) -> None:
    async def work(lease: zc.Lease) -> None:
        asyncio.current_task().cancel()  # so that it runs before its caller
        holding.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await asyncio.Future()
        with pytest.raises(zc.DomainError) as raised:
            await client.propose(Claim(lease.id))
        reasons.append(raised.value.reason)

    client = cluster.aio_client()
    reasons: list[str] = []
    with asyncio.Runner() as runner:
        holding = runner.get_loop().create_task(aio.while_leased(client, work))
        runner.run(asyncio.wait([holding]))
    assert (holding.cancelled(), reasons) == (True, ["lease_ended"])
    assert leases_and_commands(cluster) == (0, [])


def test_work_that_handles_its_own_timeouts_and_failed_tasks_finishes_its_job(cluster: Cluster) -> None:
    async def fail() -> None:
        await asyncio.sleep(0)
        raise KeyError

    async def work(lease: zc.Lease) -> bool:
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(0):
                await asyncio.Future()
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(asyncio.Future(), 0.001)
        with pytest.raises(ExceptionGroup):
            async with asyncio.TaskGroup() as group:
                group.create_task(fail())
        return await client.propose(Claim(lease.id))

    client = cluster.aio_client()
    assert asyncio.run(aio.while_leased(client, work, ttl=60))
    assert leases_and_commands(cluster) == (0, ["Claim"])
