"""Threads of one client share requests, and each call keeps its own result, error and timeout."""

from __future__ import annotations

import gc
import sys
import threading
from collections.abc import Iterator
from concurrent.futures import Future
from contextlib import suppress
from itertools import count
from queue import SimpleQueue
from typing import Any

import pytest

from tests.kits.applications.keys import TYPES, Entry
from tests.kits.threads import in_thread
from tests.kits.web.keys_clients import BlockingKeysClient
from zlayer_consensus._calls.protocol import RESULT, Reply, decode_calls, encode_frame
from zlayer_consensus.client import BlockingDriver, _batches
from zlayer_consensus.client._drivers import _blocking
from zlayer_consensus.client._drivers._driver import Exchange
from zlayer_consensus.client._drivers._responses import Response
from zlayer_consensus.errors import ClientClosed, ClusterUnreachable


class Interrupt(BaseException):
    """Stands for ``KeyboardInterrupt``."""


class Scene:
    """A client whose driver replies to each read with its key, but holds back those that start with "slow"."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.requests: list[list[str]] = []
        self.token = ""
        self.client = BlockingKeysClient(
            ["127.0.0.1:1"], discover=False, cluster_id="c" * 32, token=lambda: self.token, timeout=600
        )
        self._held: dict[str, threading.Event] = {}
        self._blocked: SimpleQueue[str] = SimpleQueue()
        """The names of the threads that have started to wait."""

        async def wait(waiter: Any, seconds: float) -> None:
            self._blocked.put(threading.current_thread().name)
            await original(waiter, seconds)

        original = _blocking._Waiter.wait
        monkeypatch.setattr(_blocking._Waiter, "wait", wait)
        monkeypatch.setattr(BlockingDriver, "exchange", self._exchange)
        monkeypatch.setattr(_batches, "_THREAD_HOLD_SECONDS", 60)  # so that only the end of a request ends a wait

    async def _exchange(self, exchange: Exchange) -> Response:
        queries = [TYPES.client_query_codec.decode(each.data) for each in decode_calls(exchange.request.body)]
        keys = [each.key.decode() for each in queries]
        self.requests.append(keys)
        for position, key in sorted(enumerate(keys), key=lambda each: each[1].startswith("slow")):
            if key.startswith("slow"):
                self._blocked.put(threading.current_thread().name)
                self._held[key].wait(120)
            result = TYPES.result_codec(queries[position]).encode(Entry(key.encode(), b"", 1))
            exchange.received(200, {}, encode_frame([Reply(position, RESULT, result, 0)]))
        return exchange.response(200, {})

    def read(self, key: str, timeout: float | None = None) -> str:
        found: Entry | None = self.client.get(key, timeout=timeout)
        assert found is not None
        return found.key.decode()

    def start(self, key: str, timeout: float | None = None) -> Future[str]:
        """Start to read in a new thread, and return when that waits."""

        def read() -> str:
            threading.current_thread().name = key
            return self.read(key, timeout)

        self._held[key] = threading.Event()
        reading = in_thread(read)
        while self._blocked.get(timeout=30) != key:
            pass
        return reading

    def release(self, *keys: str) -> None:
        """Reply to some slow reads; by default to all."""
        for key in keys or self._held:
            self._held[key].set()


@pytest.fixture
def scene(monkeypatch: pytest.MonkeyPatch) -> Iterator[Scene]:
    """A client with four slow reads in progress. Further calls wait until ``slow 3`` is released."""
    scene = Scene(monkeypatch)
    for number in range(4):
        scene.start(f"slow {number}")
    yield scene
    scene.release()


def test_four_threads_wait_for_nothing_and_further_ones_share_a_request(scene: Scene) -> None:
    reads = [scene.start(key) for key in "abc"]
    scene.release("slow 3")
    assert [each.result(30) for each in reads] == list("abc")
    assert scene.requests == [["slow 0"], ["slow 1"], ["slow 2"], ["slow 3"], list("abc")]


def test_call_goes_ahead_if_the_request_before_it_is_slow(scene: Scene, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(_batches, "_THREAD_HOLD_SECONDS", 0.02)
    assert in_thread(lambda: scene.read("a")).result(30) == "a"


@pytest.mark.parametrize("keys", [("slow", "a"), ("a", "slow")], ids=["first", "last"])
def test_slow_call_holds_up_no_other_of_its_request(scene: Scene, keys: tuple[str, str]) -> None:
    reads = {key: scene.start(key) for key in keys}
    scene.release("slow 3")
    assert (reads["a"].result(30), reads["slow"].done()) == ("a", False)
    scene.release("slow")
    assert (reads["slow"].result(30), scene.requests[4:]) == ("slow", [list(keys)])


@pytest.mark.slow
def test_timeout_ends_only_its_own_call(scene: Scene) -> None:
    patient, hurried = scene.start("slow a"), scene.start("slow b", timeout=0.5)
    assert isinstance(hurried.exception(30), ClusterUnreachable)
    scene.release()
    assert (patient.result(30), scene.requests[4:]) == ("slow a", [["slow a", "slow b"]])


def test_more_calls_than_fit_into_a_request_are_all_sent(scene: Scene, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(_batches, "MAX_CALLS", 2)
    reads = [scene.start(key) for key in "abcde"]
    scene.release("slow 3")
    assert [each.result(30) for each in reads] == list("abcde")
    assert scene.requests[4:] == [list("ab"), list("cd"), ["e"]]


def test_each_call_is_sent_alone_if_no_thread_can_be_started(scene: Scene, monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(_thread: object) -> None:
        raise RuntimeError("can't create new thread at interpreter shutdown")

    reads = [scene.start(key) for key in "ab"]
    monkeypatch.setattr(threading.Thread, "start", refuse)
    scene.release("slow 3")
    assert ([each.result(30) for each in reads], scene.requests[4:]) == (list("ab"), [["a"], ["b"]])


def test_invalid_token_fails_all_calls_of_a_request(scene: Scene) -> None:
    reads = [scene.start(key) for key in "ab"]
    scene.token = "two\nlines"
    scene.release("slow 3")
    assert [type(each.exception(30)) for each in reads] == [ValueError] * 2


def test_close_fails_the_calls_that_wait_and_sends_none(scene: Scene) -> None:
    reads = [scene.start(key) for key in "ab"]
    scene.client.close()
    scene.release()
    assert ([type(each.exception(30)) for each in reads], scene.requests[4:]) == ([ClientClosed] * 2, [])


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:coroutine .* was never awaited", "ignore::pytest.PytestUnraisableExceptionWarning")
def test_ctrl_c_at_any_point_of_a_call_neither_fails_nor_repeats_that_of_another_thread() -> None:
    """The interrupted call is held only briefly, so it is the one that starts the request of both."""

    def interrupt(_frame: object, event: str, _argument: object) -> None:
        if event in ("call", "c_return") and next(events) == point:
            raise Interrupt

    shared = 0
    for point in count():
        with pytest.MonkeyPatch.context() as monkeypatch:
            monkeypatch.setattr(_batches, "_FEW_THREADS", 0)
            scene, events = Scene(monkeypatch), count()
            scene.start("slow")
            other = scene.start("other")
            monkeypatch.setattr(_batches, "_THREAD_HOLD_SECONDS", 0.02)
            with suppress(Interrupt):
                try:
                    sys.setprofile(interrupt)
                    scene.read("interrupted", timeout=30)
                finally:
                    sys.setprofile(None)
            scene.release()
            assert other.result(30) == "other"
            assert sum("other" in each for each in scene.requests) == 1
            shared += ["other", "interrupted"] in scene.requests
        if next(events) <= point:
            break
    assert shared > 10
    gc.collect()
