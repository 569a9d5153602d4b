"""Tests for programs with a blocking client that fork, are interrupted, or exit."""

import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from textwrap import dedent

import pytest

from tests import ROOT
from tests.kits.system import free_ports
from zlayer_consensus.contrib.kv import blocking as kv_blocking

pytestmark = pytest.mark.slow

PREAMBLE = """
import atexit, gc, os, signal, sys, threading
from zlayer_consensus import blocking
from zlayer_consensus.contrib.kv import blocking as kv_blocking
signal.signal(signal.SIGINT, signal.default_int_handler)  # a job in the background inherits SIG_IGN
client = kv_blocking.KeyValueClient([sys.argv[1]], timeout=60)
"""


@contextmanager
def started(program: str, address: str) -> Iterator[subprocess.Popen[str]]:
    command = [sys.executable, "-W", "ignore:This process", "-c", PREAMBLE + dedent(program), address]
    with subprocess.Popen(command, cwd=ROOT, text=True, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as process:
        try:
            yield process
        finally:
            process.kill()


def output_of(program: str, address: str) -> list[str]:
    """Run a program, which must end by itself and without errors, and return the lines that it prints."""
    with started(program, address) as process:
        printed, errors = process.communicate(timeout=120)
    assert (process.returncode, errors) == (0, ""), errors
    return printed.splitlines()


def test_forked_child_can_use_the_client_but_not_inherited_locks_or_watches(
    address: str, client: kv_blocking.KeyValueClient
) -> None:
    program = """
        def sockets():
            links = [f"/dev/fd/{each}" for each in os.listdir("/dev/fd")]
            return sum(os.path.exists(each) and stat.S_ISSOCK(os.stat(each).st_mode) for each in links[3:])

        import stat
        with client.lock("lock", ttl=600) as lock, client.watch("by/", prefix=True) as watch:
            client.put("first", "")
            print(sockets() > 0, flush=True)
            if not os.fork():
                print(sockets())
                for use in (lambda: lock.held, lock.release, lock.lease.revoke, watch.read):
                    try:
                        use()
                    except RuntimeError as error:
                        print("stay with the parent" in str(error))
                client.put("by/child", "")
                client.close()
                gc.collect()
                sys.exit(0)
            print(os.wait()[1])
            client.put("by/parent", "")
            print(next(watch).kv.key, next(watch).kv.key, client.txn([lock.guard]).succeeded)
    """
    assert output_of(program, address) == ["True", "0", *["True"] * 4, "0", "b'by/child' b'by/parent' True"]


def test_program_can_exit_without_closing_its_client_and_leaves_its_lock_to_expire(
    address: str, client: kv_blocking.KeyValueClient
) -> None:
    program = """
        def wait():
            with client.lock("lock", ttl=600):
                pass

        print(threading.active_count())
        atexit.register(client.put, "at exit", "")
        atexit.register(lambda: client.lock("other").acquire().release())
        client.lock("lock", ttl=600).acquire()
        watch = client.watch("lock/", prefix=True).start()
        threading.Thread(target=wait, daemon=True).start()
        next(watch)
        threading.Thread(target=watch.read, daemon=True).start()
        loaded = ("twisted.internet.reactor", "zlayer_consensus.node", "zlayer_consensus.raft")
        print([name for name in loaded if name in sys.modules])
    """
    assert output_of(program, address) == ["1", "[]"]
    assert [each.key[:5] for each in client.scan()] == [b"at ex", b"lock/", b"lock/"]


def test_program_with_an_embedded_node_exits_although_tasks_hang(tmp_path: Path) -> None:
    program = f"""
        import asyncio, dataclasses
        import zlayer_consensus as zc
        from zlayer_consensus.contrib import replicated

        hanging = threading.Semaphore(0)

        def hang():
            print(replicated.current_task().attempt, flush=True)
            hanging.release()
            threading.Event().wait()

        @dataclasses.dataclass
        class Work(replicated.Replicated):
            @replicated.command
            def begin(self, is_async: bool) -> None:
                (self._awaits if is_async else self._blocks).enqueue()

            @replicated.task
            @staticmethod
            def _blocks() -> None:
                hang()

            @replicated.task
            @staticmethod
            async def _awaits() -> None:
                await asyncio.to_thread(await asyncio.to_thread(lambda: hang))

        node = blocking.Node(1, [zc.InitialMember(1, sys.argv[1])], {str(tmp_path / "data")!r}, Work)
        node.start()
        for is_async in (False, True):
            node.propose(Work.begin(is_async))
            hanging.acquire()
    """
    with started(program, f"127.0.0.1:{free_ports(1)[0]}") as process:
        printed, errors = process.communicate(timeout=120)
    assert (process.returncode, printed.split()) == (0, ["1", "1"])
    assert "stops while tasks of _awaits, _blocks are running" in errors


def test_ctrl_c_while_waiting_for_a_lock_releases_all_locks(address: str, client: kv_blocking.KeyValueClient) -> None:
    program = """
        with client, client.lock("outer", ttl=600), client.lock("inner", ttl=600):
            pass
    """
    with client.lock("inner") as lock, client.watch("inner/", prefix=True) as watch, started(program, address) as other:
        next(watch)
        other.send_signal(signal.SIGINT)
        assert other.communicate(timeout=60)[1].endswith("KeyboardInterrupt\n")
        assert [each.key for each in client.scan()] == [lock.key]


@pytest.mark.parametrize("turns", [0, 2], ids=["reactor has not noticed", "reactor has noticed"])
def test_lock_works_after_all_descriptors_were_closed_and_a_later_one_writes_to_no_file(
    address: str, client: kv_blocking.KeyValueClient, tmp_path: Path, turns: int
) -> None:
    program = f"""
        from zlayer_consensus._adapters.reactor import private_reactor

        reactor, paused, resumed = private_reactor(), threading.Semaphore(0), threading.Semaphore(0)

        def pause_in_each_turn():
            paused.release()
            resumed.acquire()
            reactor.callLater(0, pause_in_each_turn)

        def run(turns):
            for _ in range(turns):
                resumed.release()
                paused.acquire()

        lock = client.lock("lock")
        os.closerange(3, 100)
        with lock:
            print(lock.held)
        reactor.post(pause_in_each_turn)
        paused.acquire()
        run(3)
        os.closerange(3, 100)
        run({turns})
        files = [open("{tmp_path}/%d" % number, "w") for number in range(10)]
        try:
            client.lock("lock").acquire()
        except RuntimeError as error:
            print(str(error).split(";")[0], flush=True)
        os._exit(0)
    """
    assert output_of(program, address) == ["True", "the program has closed the library's descriptors"]
    assert [each.read_text() for each in tmp_path.iterdir()] == [""] * 10


def test_forked_child_keeps_client_settings_read_from_the_environment(address: str) -> None:
    program = """
        os.environ["ZCONSENSUS_ENDPOINTS"] = sys.argv[1]
        client = kv_blocking.KeyValueClient(timeout=60)
        os.environ["ZCONSENSUS_TOKEN_FILE"] = "/unreadable/for/the/worker"
        del os.environ["ZCONSENSUS_ENDPOINTS"]
        if not os.fork():
            print(client.put("by/worker", "").version)
            sys.exit(0)
        os.wait()
    """
    assert output_of(program, address) == ["1"]


def test_forked_child_closes_a_socket_that_the_parent_is_about_to_connect(address: str) -> None:
    program = """
        from twisted.internet.protocol import ClientFactory
        from zlayer_consensus._adapters.reactor import private_reactor

        handle = private_reactor().connectTCP("127.0.0.1", 1, ClientFactory()).transport.socket
        if not os.fork():
            print(handle.fileno())
            sys.exit(0)
        os.wait()
    """
    assert output_of(program, address) == ["-1"]
