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

from .._encoding.method_calls import method_in
from ..errors import DomainError
from ..node import ITask
from ._definition import Definition
from ._draft import text_of
from ._methods import Call
from ._records import StoredCall, task_id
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
        self.method = method_in(stored.call)

    def replaced(self, function: Callable[..., Any]) -> DueTask:
        """Return the task with a substitute for its function."""
        return DueTask(self._definition, self._key, self._stored, function)

    def run(self, max_bytes: int) -> tuple[bytes, BaseException | None]:
        """See :meth:`ITask.run`."""
        then, text, raised = b"", "", None
        try:
            then = self._definition.call(None, partial(self._attempt, min(MAX_CALL_BYTES, max_bytes - _OTHER_BYTES)))
        except BaseException as error:  # also SystemExit: it must not end the thread
            text, raised = "" if isinstance(error, DomainError) else text_of(error), error
        ending = self._definition.cls._zconsensus_end_task(self.method, self._key, self._stored.failures, then, text)
        return self._definition.types.encode_request(ending), raised

    def _attempt(self, max_bytes: int) -> bytes:
        """Return the encoded call that the task returns, or empty bytes."""
        types = self._definition.types
        call: Call = types.decode_task(self._stored)
        CURRENT_TASK.set(TaskInfo(self.id, self._stored.failures + 1))
        result = (self._function or call.method.function)(**call.passed)
        if inspect.iscoroutine(result):
            result = _run_in_new_loop(result)
        if result is None:
            return b""
        if not isinstance(result, Call):
            raise TypeError(
                f"{call.method.title} must return None or the call of a command, not {type(result).__name__}"
            )
        if len(then := types.encode_request(result)) > max_bytes:
            raise ValueError(f"the call that it returns has {len(then):,} of at most {max_bytes:,} bytes")
        return then
