"""The blocking client, with a real node."""

import gc
import threading
from collections.abc import Generator
from concurrent.futures import CancelledError, ThreadPoolExecutor

import pytest

from zlayer_consensus._adapters.reactor import private_reactor
from zlayer_consensus.contrib import kv
from zlayer_consensus.contrib.kv import LeaseLost, LockLost, blocking
from zlayer_consensus.errors import ClientClosed, DeadlineExceeded, RequestRefused


def test_blocking_client_writes_reads_scans_and_deletes_keys(client: blocking.KeyValueClient) -> None:
    keys = [b"k%03d" % number for number in range(70)]
    assert client.txn(success=[kv.Put(key, "é") for key in keys]).succeeded
    found = client.get("k000")
    assert found is not None and found.value == "é".encode()
    assert [each.key for each in client.scan("k")] == keys
    assert client.execute(kv.Delete("k000")).deleted == 1
    with pytest.raises(TypeError):
        client.put("key", 5)


def test_constructor_refuses_a_single_string_instead_of_a_list_of_endpoints() -> None:
    with pytest.raises(TypeError, match="not one string"):
        blocking.KeyValueClient("127.0.0.1:1")


@pytest.mark.slow
def test_lock_is_mutually_exclusive_between_threads_that_share_a_client(client: blocking.KeyValueClient) -> None:
    def count(_: int) -> None:
        with client.lock("counter") as lock:
            found = client.get("count")
            assert client.txn([lock.guard], [kv.Put("count", (found.value if found else b"") + b"x")]).succeeded

    with ThreadPoolExecutor(4) as pool:
        list(pool.map(count, range(12)))
    assert [each.value for each in client.scan()] == [b"x" * 12]


def test_with_block_raises_if_its_lock_or_lease_is_lost(client: blocking.KeyValueClient) -> None:
    with pytest.raises(LockLost), client.lock("lock") as lock:
        assert lock.held
        client.delete(lock.key)
        assert isinstance(lock.when_ended(), LockLost)
        assert not lock.held
    with pytest.raises(LeaseLost), client.lease() as lease:
        lease.abandon()
        assert not lease.alive


def test_lock_is_no_longer_held_after_its_ttl_even_if_the_reactor_is_blocked(client: blocking.KeyValueClient) -> None:
    reactor, stuck, resume = private_reactor(), threading.Event(), threading.Event()
    lock, seconds = client.lock("lock", ttl=60).acquire(), reactor.seconds

    def stick() -> None:
        stuck.set()
        resume.wait()

    reactor.post(stick)
    stuck.wait()
    try:
        assert lock.held
        reactor.seconds = lambda: seconds() + 60
        assert not lock.held
    finally:
        reactor.seconds = seconds
        resume.set()


def test_closing_the_client_does_not_release_a_lock_in_use(address: str, client: blocking.KeyValueClient) -> None:
    """Another thread may still be doing the work that the lock protects, so the lock is left to expire."""
    with blocking.KeyValueClient([address]) as holder:
        lock = holder.lock("lock", ttl=60).acquire()
    assert not lock.held
    with pytest.raises(DeadlineExceeded):
        client.lock("lock", timeout=0).acquire()
    with pytest.raises(ClientClosed):
        holder.get("key")


def test_release_from_another_thread_cancels_a_pending_acquire_of_the_same_lock_object(
    client: blocking.KeyValueClient,
) -> None:
    with client.lock("lock"), client.watch("lock/", prefix=True) as watch, ThreadPoolExecutor(1) as pool:
        waiter = client.lock("lock")
        waiting = pool.submit(waiter.acquire)
        next(watch)
        waiter.release()
        assert isinstance(waiting.exception(), CancelledError)


def test_watch_delivers_each_event_once_and_ends_when_another_thread_closes_it(client: blocking.KeyValueClient) -> None:
    with client.watch("", prefix=True) as watch, ThreadPoolExecutor(1) as pool:
        revision = client.txn(success=[kv.Put("a", ""), kv.Put("b", ""), kv.Put("c", "")]).revision
        assert (next(watch).kv.key, watch.revision) == (b"a", revision - 1)
        assert ([each.kv.key for each in watch.read()], watch.revision) == ([b"b", b"c"], revision)
        rest = pool.submit(list, watch)
        watch.close()
        assert rest.result() == []


def test_read_of_a_watch_that_times_out_loses_no_event(client: blocking.KeyValueClient) -> None:
    with client.watch("key") as watch:
        for timeout in (0, 0.01):
            with pytest.raises(DeadlineExceeded):
                watch.read(timeout=timeout)
        client.put("key", "value")
        assert [each.kv.value for each in watch.read(timeout=60)] == [b"value"]


def test_watch_is_closed_when_nothing_refers_to_it(address: str, client: blocking.KeyValueClient) -> None:
    revision = client.put("key", "").revision
    with blocking.KeyValueClient([address], max_watches=1) as limited:
        for _ in range(3):
            for _event in limited.watch("key", start_revision=revision):
                break
            limited.get("key")  # until this call, the reactor's thread may still refer to the watch
            gc.collect()  # rarely, a traceback in a reference cycle keeps a frame that has called it
        with limited.watch("key"), pytest.raises(RequestRefused, match="has 1 watches"):
            limited.watch("key").start()


def test_election_observer_sees_campaign_and_resignation(client: blocking.KeyValueClient) -> None:
    election = client.election("leader")
    leaders = (each and each.value for each in client.election("leader").observe())
    assert next(leaders) is None
    assert election.campaign("me").held and election.is_leader
    assert next(leaders) == b"me"
    election.resign()
    assert next(leaders) is None


def test_lock_held_by_a_generator_is_released_when_reactor_thread_closes_it(client: blocking.KeyValueClient) -> None:
    def rows() -> Generator[blocking.Lock, None, None]:
        with client.lock("export") as lock:
            yield lock

    abandoned = rows()
    lock = next(abandoned)
    private_reactor().call(abandoned.close)
    assert lock.when_ended() is None
