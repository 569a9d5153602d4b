"""Runs one attempt of a task, outside the state."""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Callable, Coroutine
from concurrent.futures import Future, ThreadPoolExecutor
from contextvars import copy_context
from functools import partial
from threading import Thread
from typing import Any, Final

from zope.interface import implementer

from ..._encoding.method_calls import method_in
from ..._seam import describe
from ...errors import ConversionError, DomainError
from ._definition import Definition
from ._draft import text_of
from ._evaluating_machine import InvalidTaskResult, ITask
from ._methods import Call
from ._records import ATTEMPT_LOST, LEADER_CHANGED, SUSPECTED, StoredCall, task_id
from ._running import CURRENT_TASK, MAX_CALL_BYTES, TaskInfo

_OTHER_BYTES: Final = 512
"""Room for the other arguments of the command that ends a task."""


class _DaemonThreads(ThreadPoolExecutor):
    """For ``asyncio.to_thread`` in a task. At its exit, Python waits for the threads of a pool, even if they hang."""

    def submit(self, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Future[Any]:
        future = Future[Any]()

        def run() -> None:
            if future.set_running_or_notify_cancel():
                try:
                    future.set_result(function(*args, **kwargs))
                except BaseException as error:
                    future.set_exception(error)

        Thread(target=run, daemon=True).start()
        return future


def _run_in_new_loop(coroutine: Coroutine[Any, Any, Any]) -> Any:
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        pass
    else:  # an asynchronous test has called the test cluster
        return _DaemonThreads().submit(copy_context().run, _run_in_new_loop, coroutine).result()
    with asyncio.Runner(loop_factory=asyncio.new_event_loop) as runner:  # a factory leaves the thread's own loop set
        runner.get_loop().set_default_executor(_DaemonThreads())
        return runner.run(coroutine)


@implementer(ITask)
class DueTask:
    """See :class:`~zlayer_consensus.storage.ITask`.

    :param function: runs in the place of the task's own, with the same arguments.
    """

    def __init__(
        self, definition: Definition, key: bytes, stored: StoredCall, function: Callable[..., Any] | None = None
    ) -> None:
        self._definition = definition
        self._key = key
        self._stored = stored
        self._function = function
        self.id = task_id(key)
        self.call = stored.call
        self.method = method_in(stored.call)
        self.is_started = stored.is_started
        self.is_suspected = stored.error.startswith(SUSPECTED) and not stored.is_started
        self.failures = stored.failures

    def replaced(self, function: Callable[..., Any]) -> DueTask:
        """Return the task with a substitute for its function."""
        return DueTask(self._definition, self._key, self._stored, function)

    def start(self) -> bytes:
        """See :meth:`ITask.start`."""
        starting = self._definition.cls._zconsensus_start_task(self.method, self._key, self.failures)
        return self._definition.types.encode_request(starting)

    def give_up(self) -> bytes:
        """See :meth:`ITask.give_up`."""
        start = SUSPECTED if self._stored.error.startswith(f"{ATTEMPT_LOST}:") else f"{ATTEMPT_LOST}:"
        attempt = f"attempt {self.failures + 1} of {self.id}"
        return self._ending(error=f"{start} {attempt} has no outcome, because its leader has died or is cut off")

    def hand_back(self) -> bytes:
        """See :meth:`ITask.hand_back`."""
        attempt = f"attempt {self.failures + 1} of {self.id}"
        return self._ending(error=f"{LEADER_CHANGED}: {attempt} was running when its node ceased to lead")

    def run(self, max_bytes: int) -> tuple[bytes, BaseException | None]:
        """See :meth:`ITask.run`."""
        try:
            result = self._definition.call(None, self._attempt)
        except BaseException as error:  # also SystemExit: it must not end the thread
            return self._ending(error="" if isinstance(error, DomainError) else text_of(error)), error
        try:
            encode = partial(self._encode, result, min(MAX_CALL_BYTES, max_bytes - _OTHER_BYTES))
            return self._ending(returned=self._definition.call(None, encode)), None
        except BaseException as error:  # the constructor of an argument may raise anything
            invalid = InvalidTaskResult(describe(error))
            return self._ending(error=text_of(invalid)), invalid

    def _ending(self, returned: bytes = b"", error: str = "") -> bytes:
        ending = self._definition.cls._zconsensus_end_task(self.method, self._key, self.failures, returned, error)
        return self._definition.types.encode_request(ending)

    def _attempt(self) -> object:
        call: Call = self._definition.types.decode_task(self._stored)
        CURRENT_TASK.set(TaskInfo(self.id, self.failures + 1))
        result = (self._function or call.method.function)(**call.passed)
        return _run_in_new_loop(result) if inspect.iscoroutine(result) else result

    def _encode(self, result: object, max_bytes: int) -> bytes:
        """Return the encoded call that the task has returned, or empty bytes."""
        if result is None:
            return b""
        if not isinstance(result, Call):
            raise TypeError(f"{self.method} must return None or the call of a command, not {type(result).__name__}")
        try:
            then = self._definition.types.encode_request(result)
        except ConversionError as error:  # alone, its text would seem to be about the task's own arguments
            raise TypeError(f"{self.method} has returned an invalid call of {result.name}: {error.problem}") from error
        if len(then) > max_bytes:
            raise ValueError(f"the call that it returns has {len(then):,} of at most {max_bytes:,} bytes")
        return then
